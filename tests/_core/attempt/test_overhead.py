"""Danger: work that few calls need is done for every effect and run, and all threads wait for it."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections import Counter
from collections.abc import Iterator
from types import FrameType
from typing import Any

import pytest

from effectlog import EffectLog, Retry, current_attempt, durable_task, effect
from effectlog._core.attempt import journal
from effectlog._core.context import attempt_or_none
from effectlog.store.working_set import WorkingSet


@contextlib.contextmanager
def counted(package: str) -> Iterator[Counter[str]]:
    """Count this thread's calls of a package's functions."""
    calls: Counter[str] = Counter()

    def count(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_globals.get("__name__", "").startswith(package):
            calls[frame.f_code.co_qualname] += 1

    before = sys.getprofile()
    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(before)


@effect(key="echo:{number}")
async def echo(number: int) -> int:
    return number


@durable_task(retry=Retry(max_attempts=2, delay=0.0))
async def replays() -> Counter[str]:
    if current_attempt().number == 1:
        await echo(1)
        raise RuntimeError("once more")
    with counted("effectlog._core.attempt") as calls:
        await echo(1)
    return calls


async def test_a_replay_does_little_bookkeeping(log: EffectLog) -> None:
    calls = await log.run(replays)
    assert calls.total() <= 10, calls


@effect(key="refused", not_applied=OSError)
async def refused() -> None:
    raise OSError


@durable_task
async def foresees() -> None:
    with contextlib.suppress(OSError):
        await refused()


async def test_the_shared_working_set_keeps_nothing_of_an_attempt(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "_foresight", journal._Foresight())  # Planted faults have used this one.
    await log.run(foresees)
    rows = journal._foresight._rows
    assert rows.now > 0
    assert rows == WorkingSet(now=rows.now, lease_now=0.0, lease_clock="")


@durable_task
async def asks_where_it_is() -> list[bool]:
    async def in_body() -> bool:
        running: Any = attempt_or_none()
        return bool(running.body.is_caller)

    return [await in_body(), await asyncio.wait_for(in_body(), None)]


async def test_the_short_stack_walk_still_finds_wait_for(log: EffectLog) -> None:
    assert await log.run(asks_where_it_is) == [True, False]


async def test_a_result_without_a_timeout_sets_none_up(log: EffectLog) -> None:
    run = await log.enqueue(asks_where_it_is)
    async with log.worker():
        await run.result()
    with counted("asyncio.timeouts") as calls:
        await run.result()
    assert not calls
