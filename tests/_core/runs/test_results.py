"""Danger: who waits for a run hears of its end after a pause, of one that is over by now, or never."""

from __future__ import annotations

import asyncio
import pickle
import threading
import traceback
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from support.bare_store import log
from support.failing_store import FailingStore
from support.polling import eventually

from effectlog import EffectLog, Retry, RunCancelled, RunFailed, RunNotFound, StoreError, durable_task
from effectlog._core.engine import run_ends
from effectlog._core.engine.run_ends import EndWaiters
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.protocol import Store
from effectlog.store.rows import RunEnd
from effectlog.store.sqlite.store import SqliteStore

__all__ = ["log"]


class Gate:
    """Keeps the task's bodies until it is opened; a new one for each test's loop."""

    event: asyncio.Event
    begun: list[int]


@durable_task(name="told.number", retry=Retry(max_attempts=1))
async def number(value: int) -> int:
    Gate.begun.append(value)
    await Gate.event.wait()
    if value < 0:
        raise ValueError("no")
    return value


@pytest.fixture(autouse=True)
def _not_yet() -> None:
    Gate.event = asyncio.Event()
    Gate.begun = []


class Watched(FailingStore):
    """Notes the reads of ends, and keeps their answers back until ``answer`` is set."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.looks: list[Sequence[str]] = []
        self.answer = threading.Event()  # The reads are on the engine's loop.
        self.answer.set()
        self.unreadable = ""

    async def ends(self, run_ids: Sequence[str]) -> dict[str, RunEnd | None]:
        if self.unreadable in run_ids:
            raise StoreError("one row is damaged", transient=False)
        ends = await super().ends(run_ids)
        self.looks.append(run_ids)
        while not self.answer.is_set():
            await asyncio.sleep(0.001)
        return ends


@pytest.fixture
async def store(tmp_path: Path) -> Watched:
    return Watched(str(tmp_path / "runs.db"))


@pytest.fixture(params=["sqlite", "postgresql"])
def elsewhere(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[], Store]:
    """Opens one store as often as somebody asks, as so many processes would."""
    if request.param == "sqlite":
        return lambda: SqliteStore(tmp_path / "shared.db")
    url, schema = request.getfixturevalue("postgres_url"), request.getfixturevalue("postgres_schema")
    return lambda: PostgresStore(url, schema=schema)


def waiters(log: EffectLog) -> EndWaiters:
    return log._engine._ends.waiters


async def until(met: Callable[[], object]) -> None:
    await eventually(met, interval=0.001)


@asynccontextmanager
async def two_logs(store: Callable[[], Store]) -> AsyncIterator[tuple[EffectLog, EffectLog]]:
    async with EffectLog(store(), check_store=False) as one, EffectLog(store(), check_store=False) as other:
        yield one, other


async def test_an_end_here_is_told_without_a_look(log: EffectLog, store: Watched) -> None:
    async with log.worker():
        runs = [await log.enqueue(number, value) for value in (1, -1)]
        waiting = [asyncio.create_task(run.result()) for run in runs]
        await until(lambda: {run_id for look in store.looks for run_id in look} == {run.id for run in runs})
        store.answer.clear()  # Whoever looks from now on learns nothing.
        Gate.event.set()
        assert await asyncio.wait_for(waiting[0], 20) == 1
        with pytest.raises(RunFailed, match="ValueError: no"):
            await asyncio.wait_for(waiting[1], 20)
        cancelled = await log.enqueue(number.with_options(delay=3600), 1)
        waiting = [asyncio.create_task(cancelled.result())]
        await until(lambda: waiters(log))
        await cancelled.cancel()
        with pytest.raises(RunCancelled):
            await asyncio.wait_for(waiting[0], 20)
        store.answer.set()


async def test_an_end_is_told_once_it_is_stored_and_not_before(log: EffectLog, store: Watched) -> None:
    async with log.worker():
        run = await log.enqueue(number, 1)
        waiting = asyncio.create_task(run.result())
        await until(lambda: store.looks and Gate.begun)
        failed, is_full = 0, True

        def fail(_: object) -> StoreError | None:
            nonlocal failed
            failed += 1
            return StoreError("the disk is full", transient=True) if is_full or failed < 3 else None

        store.fail = fail
        Gate.event.set()
        await until(lambda: failed)
        assert not waiting.done()
        is_full = False
        assert await asyncio.wait_for(waiting, 20) == 1
        assert failed >= 3


async def test_ended_runs_are_read_many_at_a_time(log: EffectLog, store: Watched) -> None:
    Gate.event.set()
    runs = await log.enqueue_many(number, [(value,) for value in range(300)])
    async with log.worker():
        await asyncio.gather(*(run.result() for run in runs))
    store.looks.clear()
    assert await runs[7].result() == 7
    assert [list(look) for look in store.looks] == [[runs[7].id]]
    store.looks.clear()
    store.answer.clear()  # Or the count would depend on how often the threads take turns while they come.
    results = asyncio.gather(*(run.result() for run in runs))
    await until(lambda: len(waiters(log).waited_for()) == len(runs))
    store.answer.set()
    assert await results == list(range(300))
    assert len(store.looks) < 30
    assert not waiters(log)


async def test_a_look_tells_nobody_who_came_after_it_began(log: EffectLog, store: Watched) -> None:
    Gate.event.set()
    run = await log.enqueue(number, -1)
    async with log.worker():
        with pytest.raises(RunFailed):
            await run.result()
    Gate.event.clear()
    store.looks.clear()
    store.answer.clear()
    first = asyncio.create_task(run.result())
    await until(lambda: store.looks)  # It has seen the run as failed, and nobody knows yet.
    await run.retry()
    second = asyncio.create_task(run.result())
    await until(lambda: waiters(log).newest >= 3)
    store.answer.set()
    with pytest.raises(RunFailed):
        await first
    await until(lambda: len(store.looks) > 1)
    async with log.worker():
        assert not second.done()
        Gate.event.set()
        with pytest.raises(RunFailed):
            await asyncio.wait_for(second, 20)


async def test_a_run_that_ends_elsewhere_is_told(elsewhere: Callable[[], Store]) -> None:
    async with two_logs(elsewhere) as (waits, works):
        runs = await waits.enqueue_many(number, [(value,) for value in range(20)])
        gone = await waits.enqueue(number.with_options(delay=3600), 1)
        waiting = [asyncio.create_task(run.result()) for run in (*runs, gone)]
        await until(lambda: len(waiters(waits).waited_for()) == len(waiting))
        async with works.worker():
            Gate.event.set()
            assert await asyncio.wait_for(asyncio.gather(*waiting[:-1]), 30) == list(range(20))
        await (await works.get_run(gone.id)).cancel()
        await works.purge(0)
        with pytest.raises((RunCancelled, RunNotFound)):
            await asyncio.wait_for(waiting[-1], 30)
        with pytest.raises(RunNotFound):
            await gone.result()


async def test_who_waits_no_longer_leaves_nothing_behind(log: EffectLog) -> None:
    run = await log.enqueue(number, 1)
    with pytest.raises(TimeoutError):
        await run.result(timeout=0.05)
    waiting = [asyncio.create_task(run.result()) for _ in range(3)]
    await until(lambda: waiters(log))
    for one in waiting[:2]:
        one.cancel()
    await asyncio.wait(waiting[:2])
    assert not waiting[2].done()
    async with log.worker():
        Gate.event.set()
        assert await asyncio.wait_for(waiting[2], 20) == 1
    assert not waiters(log)
    assert not waiters(log).take_unread(10)
    await until(lambda: log._engine._ends._reader is None or log._engine.changes.notify_all())
    assert not log._engine.changes._of_others


async def test_a_row_that_can_not_be_read_fails_its_own_waiter(log: EffectLog, store: Watched) -> None:
    Gate.event.set()
    runs = await log.enqueue_many(number, [(value,) for value in range(5)])
    async with log.worker():
        await asyncio.gather(*(run.result() for run in runs))
    store.unreadable = runs[2].id
    told = await asyncio.gather(*(run.result() for run in runs), return_exceptions=True)
    assert isinstance(told.pop(2), StoreError)
    assert told == [0, 1, 3, 4]


async def test_looks_at_many_that_wait_leave_time_for_others(
    log: EffectLog, store: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    Gate.event.set()
    done = await log.enqueue(number, 1)
    async with log.worker():
        await done.result()
    waiting = [
        asyncio.create_task(done.result()),
        asyncio.create_task((await log.enqueue(number, 2)).result()),
    ]
    await waiting[0]
    monkeypatch.setattr(run_ends, "_CREDIT", 0.0)
    monkeypatch.setattr(run_ends, "_SHARE", 1e-9)
    for _ in range(3):
        store.looks.clear()
        log._engine.call(_tell(log)).result()
        await asyncio.sleep(0.02)
        assert await done.result() == 1, "a look at all keeps one that asks waiting"
    assert [list(look) for look in store.looks] == [[done.id]], "it looks at all however long that takes"
    waiting[1].cancel()


async def _tell(log: EffectLog) -> None:
    log._engine.changes.notify_all()


# Danger: who waits for a run learns that it failed, and not in which line.

ONCE = Retry(max_attempts=1)


@durable_task(name="where.divide", retry=ONCE)
async def divide(by: int) -> float:
    return 1 / by  # the line that is meant


async def test_the_error_shows_the_tasks_own_line(tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "runs.db") as log:
        with pytest.raises(RunFailed) as caught:
            await log.run(divide, 0)
    for error in (caught.value, pickle.loads(pickle.dumps(caught.value))):
        assert "the line that is meant" in "".join(traceback.format_exception(error))
        assert "the line that is meant" not in str(error)
