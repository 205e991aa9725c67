"""Danger: every replay cancels a race's loser before its look-up, so the run never ends."""

from __future__ import annotations

import asyncio
import uuid
from typing import Any

import pytest
from support.ghost import paused
from support.on_each_store import log, reached, store
from support.providers import task

from effectlog import Applied, Destination, EffectLog, NotApplied, Rate, Run, current_attempt, effect
from effectlog.store import commands as c

__all__ = ["log", "store"]


async def interrupted_race(log: EffectLog, bank: Destination, found: object) -> tuple[Any, Run[str]]:
    """Return a task and its run, whose first attempt has left the loser's request in doubt."""

    @effect(key="send", name=bank.name, destination=bank, in_doubt=lambda: found)
    async def slow() -> str:
        raise AssertionError("a cancelled loser sends nothing")

    @effect(
        key="other:{attempt}", name=f"{bank.name}.other", destination=bank, in_doubt="hold", after_doubt=True
    )
    async def use_up_the_rate(attempt: int) -> None: ...

    async def race() -> str:
        if bank.rate:
            await use_up_the_rate(current_attempt().number)
        loser = asyncio.ensure_future(slow())
        await asyncio.sleep(0)  # A replayed winner takes no longer.
        loser.cancel()
        await asyncio.wait([loser])
        return "won"

    races = task(race, key="race")
    run = await log.enqueue(races)
    ghost = await paused(log, run, task=races.spec.name, effect=bank.name)
    await ghost.fail("send", c.RequestOutcome.UNKNOWN)
    return races, run


@pytest.mark.parametrize("rate", [None, Rate(4, 1)], ids=["no rate", "a busy rate"])
@pytest.mark.parametrize("found", [Applied("late"), NotApplied()], ids=["applied", "not applied"])
async def test_a_cancelled_loser_gets_its_look_up(log: EffectLog, rate: Rate | None, found: object) -> None:
    bank = Destination(uuid.uuid4().hex, on_repeat="ignores", settle=0, rate=rate)
    races, run = await interrupted_race(log, bank, found)
    async with log.worker(tasks=[races]):
        record = await reached(run, "succeeded", "waiting", "failed", "held")
    assert (record.result, len(record.attempts)) == ("won", 2)
    assert not any(one.in_doubt for one in record.effects)


@pytest.mark.slow
@pytest.mark.parametrize("pause", ["asked for", "an operator's"])
async def test_a_cancelled_loser_gets_its_look_up_after_a_pause(log: EffectLog, pause: str) -> None:
    bank = Destination(uuid.uuid4().hex, on_repeat="ignores", settle=0)
    races, run = await interrupted_race(log, bank, Applied("late"))
    commit, name = log.run_service.engine.commit, bank.limit_name
    await commit(c.SlowDownAll(name, 3) if pause == "asked for" else c.PauseLimit(name, "Ada"))
    async with log.worker(tasks=[races]):
        await reached(run, "waiting", "succeeded")
        await commit(c.PauseLimit(name, None))
        assert await run.result(timeout=20) == "won"
