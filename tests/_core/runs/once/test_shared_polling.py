"""Danger: each caller that waits for a run polls the store, or none does once the first has left."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from typing import Any

import pytest

from effectlog import EffectLog, durable_task
from effectlog._core.runs import shared_polling

events: dict[str, asyncio.Event] = {}


@durable_task(name="polled", concurrency=1)
async def polled() -> str:
    events["begun"].set()
    await events["free"].wait()
    return "done"


async def begin() -> asyncio.Task[str]:
    events.update(begun=asyncio.Event(), free=asyncio.Event())
    first = asyncio.ensure_future(polled.once("first"))
    await events["begun"].wait()
    return first


@pytest.fixture
def looks(log: EffectLog, monkeypatch: pytest.MonkeyPatch) -> asyncio.Queue[Any]:
    """Gets the caller of each look at a run."""
    seen, real = asyncio.Queue[Any](), log.run_service.summary
    monkeypatch.setattr(
        log.run_service, "summary", lambda one: seen.put_nowait(asyncio.current_task()) or real(one)
    )
    monkeypatch.setattr(shared_polling, "_SILENT_AFTER", 600)
    return seen


@pytest.mark.parametrize("key", ["first", "behind the limit"])
async def test_one_of_twenty_polls_and_another_when_it_leaves(looks: asyncio.Queue[Any], key: str) -> None:
    first = await begin()
    callers = {asyncio.ensure_future(polled.once(key)) for _ in range(20)}
    for arriving in (callers.copy(), set()):
        counts = Counter[Any]()
        while arriving - counts.keys() or max(counts.values(), default=0) < 5:
            counts[await looks.get()] += 1
        (poller,) = [caller for caller in callers if counts[caller] > 2]
        callers.remove(poller)
        poller.cancel()
    events["free"].set()
    assert await asyncio.gather(first, *callers) == ["done"] * 19
    assert not [key for key in shared_polling._pollers if key[1].state == "open"]


async def test_a_poller_whose_loop_is_blocked_holds_no_other_caller_up(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, real = await begin(), shared_polling.Poller.follow_another
    polling, go_on, following = threading.Event(), threading.Event(), asyncio.Event()

    async def follow(poller: shared_polling.Poller) -> bool:
        if polling.is_set():
            following.set()
            return await real(poller)
        assert not await real(poller)
        polling.set()
        return go_on.wait(60)

    monkeypatch.setattr(shared_polling.Poller, "follow_another", follow)
    monkeypatch.setattr(shared_polling, "_SILENT_AFTER", 0.05)
    blocked = asyncio.ensure_future(asyncio.to_thread(asyncio.run, polled.once("first")))
    await asyncio.to_thread(polling.wait, 60)
    other = asyncio.ensure_future(polled.once("first"))
    await following.wait()
    events["free"].set()
    try:
        assert await asyncio.wait_for(other, 30) == await first == "done"
    finally:
        go_on.set()
    assert await blocked == "done"
