"""Danger: a parent that stays for a quick child keeps that child out, or loses what parking gave it."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import pytest
from support.on_each_store import reached

from effectlog import (
    EffectLog,
    Retry,
    Run,
    RunCancelled,
    RunFailed,
    current_attempt,
    current_log,
    durable_task,
    join,
    signal,
)
from effectlog._core.effects import children as wait


@pytest.fixture(autouse=True)
def _lingers_until_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine must not park a parent. One that lingers in vain fails its test by the timeout."""
    monkeypatch.setattr(wait, "LINGER", 100.0)
    monkeypatch.setattr(wait, "PARK_AFTER", 100.0)


@durable_task(name="a quick child", key="quick:{number}", retry=Retry(max_attempts=1))
async def quick(number: int) -> int:
    await asyncio.sleep(0.02)  # So that the parent's first look is too early.
    if number < 0:
        raise ValueError("negative")
    return number


@signal(key="go")
async def go() -> int:
    raise NotImplementedError


@durable_task(name="a slow child", key="slow:{number}")
async def slow(number: int) -> int:
    return await go()


async def outcomes(run: Run[Any]) -> list[str]:
    return [attempt.outcome for attempt in (await run.record()).attempts]


@durable_task(name="lingers in turn")
async def in_turn(*numbers: int) -> list[int]:
    return [await (await current_log().enqueue(quick, number)).result() for number in numbers]


@durable_task(name="lingers in turn, sync")
def in_turn_sync(*numbers: int) -> list[int]:
    return [current_log().sync.enqueue(quick, number).result() for number in numbers]


@durable_task(name="lingers for all")
async def at_once(*numbers: int) -> list[int]:
    return await join(await current_log().enqueue_many(quick, [(number,) for number in numbers]))


@pytest.mark.parametrize("parent", [in_turn, in_turn_sync, at_once], ids=["async", "sync", "join"])
async def test_quick_children_need_one_attempt_of_their_parent(log: EffectLog, parent: Any) -> None:
    async with log.worker():
        run = await log.enqueue(parent, 1, 2, 3)
        assert await run.result(30) == [1, 2, 3]
    assert await outcomes(run) == ["succeeded"]


async def test_a_parent_stays_for_a_child_of_another_worker_and_gets_its_failure(
    log: EffectLog, store: str
) -> None:
    async with EffectLog(store) as other, other.worker(tasks=[quick]), log.worker(tasks=[in_turn]):
        run = await log.enqueue(in_turn, 1, -1)
        with pytest.raises(RunFailed, match="negative"):
            await run.result(30)
    assert await outcomes(run) == ["error"]


async def test_parents_leave_half_of_a_worker_to_their_children(log: EffectLog) -> None:
    runs = await log.enqueue_many(in_turn, [(number, number + 100) for number in range(8)])
    async with log.worker(concurrency=4), asyncio.timeout(30):
        assert await join(runs) == [[number, number + 100] for number in range(8)]


async def await_slow(number: int) -> int:
    return await (await current_log().enqueue(slow, number)).result()


async def parks_and_resumes(log: EffectLog, parent: Any) -> list[str]:
    async with log.worker():
        await reached(run := await log.enqueue(parent, 1), "waiting")
        await (await log.find_run(slow, "slow:1")).send("go", 5, by="test")
        assert await run.result(30) == 5
    return await outcomes(run)


@pytest.mark.parametrize(
    "option",
    [{"timeout": 60}, {"concurrency": 1}, {"concurrency_key": "{number}"}, {"retry": Retry(max_attempts=1)}],
    ids=min,
)
async def test_a_parent_with_a_limit_parks_at_once(log: EffectLog, option: dict[str, Any]) -> None:
    async def parent(number: int) -> int:
        return await await_slow(number)

    task = durable_task(name=f"limited by {min(option)}", **option)(parent)
    assert await parks_and_resumes(log, task) == ["waited", "succeeded"]


@pytest.mark.parametrize("limit", ["LINGER", "PARK_AFTER"])
async def test_a_parent_parks_when_its_time_to_linger_is_over(
    log: EffectLog, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    @durable_task(name=f"lingers until {limit}")
    async def parent(number: int) -> int:
        return await await_slow(number)

    monkeypatch.setattr(wait, limit, 0.0)
    assert await parks_and_resumes(log, parent) == ["waited", "succeeded"]


async def test_a_parent_that_has_had_an_error_parks_so_that_its_count_is_reset(log: EffectLog) -> None:
    @durable_task(name="parks after an error", retry=Retry(delay=0.0, jitter=0.0))
    async def parent(number: int) -> int:
        if current_attempt().number == 1:
            raise RuntimeError("once")
        return await await_slow(number)

    assert await parks_and_resumes(log, parent) == ["error", "waited", "succeeded"]


async def test_a_timeout_around_a_lingering_wait_parks_the_parent(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits, loop, may_linger = [], asyncio.get_running_loop(), wait._may_linger

    @durable_task(name="lingers under a timeout")
    async def parent(number: int) -> int:
        try:
            async with asyncio.timeout(None) as limit:
                limits.append(limit)
                return await await_slow(number)
        except TimeoutError:
            return -1

    monkeypatch.setattr(wait, "_may_linger", lambda *of: limits[0].reschedule(loop.time()) or may_linger(*of))
    assert await parks_and_resumes(log, parent) == ["waited", "succeeded"]


@durable_task(name="waits for a later child")
async def waits_for_later() -> None:
    await (await current_log().enqueue(quick.with_options(delay=3600), 1)).result()


async def test_a_parent_parks_at_once_for_a_delayed_child(log: EffectLog) -> None:
    async with log.worker():
        await reached(await log.enqueue(waits_for_later), "waiting")


@pytest.mark.slow
async def test_a_parent_that_is_cancelled_with_its_child_does_not_succeed(
    log: EffectLog, store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lingers, may_linger = asyncio.Event(), wait._may_linger

    @durable_task(name="outlives its child")
    async def parent() -> int:
        return len(await join([await current_log().enqueue(slow, 1)], return_exceptions=True))

    monkeypatch.setattr(wait, "_may_linger", lambda *of: lingers.set() or may_linger(*of))
    async with log.worker(tasks=[parent]):
        run = await log.enqueue(parent)
        await lingers.wait()
        # From another process, because this one would tell the attempt at once.
        command = "-m", "effectlog", "cancel", run.id, "--tree", "--store", store
        assert await (await asyncio.create_subprocess_exec(sys.executable, *command)).wait() == 0
        with pytest.raises(RunCancelled):
            await run.result(30)
