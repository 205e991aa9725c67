"""Danger: a run is parked while something else of it is at work, which is cut off for as long as it waits.

What finds the tasks of an attempt differs between Pythons, so this runs on each of them.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from support.polling import eventually

from effectlog import (
    Applied,
    EffectLog,
    NotApplied,
    Retry,
    RunHeld,
    current_attempt,
    durable_task,
    effect,
    sleep,
)
from effectlog._core.attempt import concurrent_work
from effectlog._core.execution import execute_attempt
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

LONG = 1.1
"""Seconds that park a run, where nothing keeps it."""
WORK = 4
seen: list[str] = []
behind: set[asyncio.Task[Any]] = set()


@pytest.fixture(autouse=True)
def _nothing_seen() -> None:
    seen.clear()


@effect(key="note:{what}")
async def note(what: str) -> str:
    seen.append(what)
    return what


@effect(key="note-sync:{what}")
def note_sync(what: str) -> str:
    seen.append(what)
    return what


async def strand() -> None:
    for number in range(WORK):
        await note(f"strand {number}")
        await asyncio.sleep(0.4)  # Between two effects nothing is in flight.


async def in_a_task_group() -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(strand())
        await asyncio.sleep(0)
        await sleep("nap", LONG)


async def beneath_another_task() -> None:
    async def outer() -> None:
        await asyncio.gather(strand())

    task = asyncio.create_task(outer())
    await asyncio.sleep(0)
    await sleep("nap", LONG)
    await task


async def shielded() -> None:
    task = asyncio.shield(strand())
    await asyncio.sleep(0)
    await sleep("nap", LONG)
    await task


async def in_a_thread() -> None:
    def work() -> None:
        for number in range(WORK):
            note_sync(f"strand {number}")
            threading.Event().wait(0.4)

    task = asyncio.ensure_future(asyncio.to_thread(work))
    await asyncio.sleep(0.05)
    await sleep("nap", LONG)
    await task


async def in_a_pool() -> None:
    def work() -> None:
        for number in range(WORK):
            note_sync(f"strand {number}")
            threading.Event().wait(0.4)

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(current_attempt().bind(work))
        while not seen:  # A bound call counts once it has begun.
            await asyncio.sleep(0.01)
        await sleep("nap", LONG)
        await asyncio.wrap_future(future)


WAYS: dict[str, Callable[[], Coroutine[Any, Any, None]]] = {
    way.__name__: way for way in (in_a_task_group, beneath_another_task, shielded, in_a_thread, in_a_pool)
}


@durable_task(name="works beside a wait", retry=Retry(max_attempts=1))
async def works(way: str) -> list[str]:
    await WAYS[way]()
    return list(seen)


@pytest.mark.parametrize("way", WAYS)
async def test_a_run_is_not_parked_while_concurrent_work_sends_effects(tmp_path: Path, way: str) -> None:
    async with EffectLog(tmp_path / "runs.db") as log:
        assert await log.run(works, way) == [f"strand {number}" for number in range(WORK)]
        (run,) = await log.list_runs()
        assert len((await (await log.get_run(run.id)).record()).attempts) == 1


@durable_task(name="makes a client")
async def makes_a_client() -> str:
    if not behind:  # As clients do that keep their connections alive.
        behind.add(asyncio.create_task(asyncio.Event().wait(), name="keeper"))
    await sleep("nap", 3600.0)
    return "woke"


async def test_an_idle_background_task_is_logged_and_does_not_prevent_parking(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    movable_clock: MovableClock,
) -> None:
    monkeypatch.setattr(concurrent_work, "LEAVE_BEHIND_AFTER", 0.2)
    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=movable_clock)) as log:
        running = asyncio.create_task(log.run(makes_a_client))
        await eventually(lambda: log.list_runs(state="waiting"), timeout=20)
        movable_clock.advance(3601.0)
        assert await running == "woke"
        (run,) = await log.list_runs()
        record = await (await log.get_run(run.id)).record()
    assert [attempt.outcome for attempt in record.attempts] == ["waited", "succeeded"]
    assert "leaves behind asyncio tasks that its body started: keeper" in caplog.text
    (keeper,) = behind
    assert not keeper.done(), "it belongs to the user, and is not cancelled"
    keeper.cancel()
    behind.clear()


async def test_a_run_is_parked_on_a_loop_with_the_eager_task_factory(tmp_path: Path) -> None:
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    async with EffectLog(tmp_path / "runs.db") as log, log.worker():
        run = await log.enqueue(naps)
        await eventually(run.record, lambda record: record.state not in ("pending", "running"), timeout=20)
        assert (await run.record()).state == "waiting"


@durable_task(name="naps at once", retry=Retry(max_attempts=1))
async def naps() -> None:
    await sleep("nap", 3600.0)


@durable_task(name="goes on after a wait")
async def goes_on() -> str:
    try:
        await sleep("nap", LONG)
    except BaseException:
        await asyncio.sleep(0.3)
        raise
    return "woke"


async def test_a_body_that_keeps_running_while_being_parked_is_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(execute_attempt, "LINGERS_AFTER", 0.1)
    async with EffectLog(tmp_path / "runs.db") as log:
        assert await log.run(goes_on) == "woke"
    assert "is still running" in caplog.text
    assert "it waits for timer 'nap'" in caplog.text


@effect(key="risky", in_doubt="hold")
async def risky() -> None:
    raise TimeoutError("no answer")


@durable_task(name="sleeps over a doubt")
async def sleeps_over_a_doubt() -> None:
    with contextlib.suppress(TimeoutError):
        await risky()
    await sleep("a week", 7 * 86_400.0)


async def test_a_person_learns_of_a_doubt_before_the_wait_and_not_after_it(tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "runs.db") as log, log.worker():
        run = await log.enqueue(sleeps_over_a_doubt)
        with pytest.raises(RunHeld):
            await run.result(20)
        await log.resolve(run.id, "risky", NotApplied(), by="test")
        with pytest.raises(RunHeld):  # Tried again, and in doubt again.
            await run.result(20)
        await log.resolve(run.id, "risky", Applied(None), by="test")
        await eventually(run.record, lambda record: record.state == "waiting", timeout=20)
