"""The example agent doesn't fingerprint its history in each turn, which would take quadratic time."""

import asyncio
from pathlib import Path

import pytest

from effectlog import RunHeld


async def test_the_history_is_not_fingerprinted(log, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "examples")
    from agent_tools import answer_customer

    with pytest.raises(RunHeld):
        await log.run(answer_customer, 1, "Where is my parcel?")
    (run,) = await log.list_runs()
    stored = await asyncio.wrap_future(log._runtime.engine.call(log._runtime.engine.store.get(run.id)))
    assert ["messages" in one.fingerprints for one in stored.effects if one.key.startswith("model")] == [
        False
    ] * 2
