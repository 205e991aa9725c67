"""Danger: the wall clock is set back, and what nobody asked to wait waits until the clock has caught up."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from support.polling import eventually
from support.postgres_commands import start

from effectlog import EffectLog, Retry, RunFailed, RunState, durable_task, sleep
from effectlog._base.model import AttemptOutcome, MarkKind
from effectlog.clock import SystemClock
from effectlog.store import commands as c
from effectlog.store.rows import NewRun
from effectlog.store.sqlite.store import SqliteStore

HOUR = 3600.0
broken: list[bool] = []
steps: list[Callable[[], None]] = []


class SettableClock(SystemClock):
    """The machine's clocks, of which the wall clock can be set."""

    ahead = 0.0

    def wall(self) -> float:
        return time.time() + self.ahead


@durable_task
async def plain() -> str:
    return "done"


@durable_task(concurrency_key="{customer}")
async def keyed(customer: str) -> str:
    return customer


@durable_task(concurrency=1)
async def limited() -> str:
    return "done"


@durable_task(retry=Retry(delay=20.0, jitter=0.0))
async def fails_once() -> str:
    if broken.pop():
        raise ConnectionError("away")
    return "done"


@durable_task(retry=Retry(max_attempts=1))
async def fails() -> str:
    if broken.pop():
        raise ConnectionError("away")
    return "done"


@durable_task
async def naps_beside(seconds: float) -> float:
    """Waits in its place, because it isn't the body itself that waits; the clock was set meanwhile."""
    steps.pop()()
    began = time.monotonic()
    await asyncio.gather(sleep("nap", seconds))
    return time.monotonic() - began


@pytest.fixture
async def clock(tmp_path: Path) -> SettableClock:
    return SettableClock()


@pytest.fixture
async def log(tmp_path: Path, clock: SettableClock) -> AsyncIterator[EffectLog]:
    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=clock), check_store=False) as log:
        yield log


async def test_what_was_enqueued_without_a_delay(log: EffectLog, clock: SettableClock) -> None:
    runs = [await log.enqueue(plain), await log.enqueue(keyed, "a"), await log.enqueue(limited)]
    clock.ahead = -HOUR
    async with log.worker():
        assert [await run.result(10) for run in runs] == ["done", "a", "done"]


async def test_what_was_asked_to_wait_still_waits(log: EffectLog, clock: SettableClock) -> None:
    clock.ahead = HOUR
    asked = await log.enqueue(plain.with_options(delay=5.0))
    clock.ahead = 0.0
    async with log.worker():
        await (await log.enqueue(plain)).result(10)
        assert (await asked.record()).state is RunState.PENDING
        clock.ahead = HOUR + 6.0
        assert await asked.result(10) == "done"


async def test_what_waits_to_be_tried_again(log: EffectLog, clock: SettableClock) -> None:
    broken[:] = [False, True]
    async with log.worker():
        run = await log.enqueue(fails_once)
        await eventually(
            run.record, lambda record: record.attempts and record.state is RunState.PENDING, timeout=10
        )
        clock.ahead = -HOUR
        assert await run.result(10) == "done"


async def test_what_a_person_retried(log: EffectLog, clock: SettableClock) -> None:
    broken[:] = [False, True]
    run = await log.enqueue(fails)
    async with log.worker():
        with pytest.raises(RunFailed):
            await run.result(10)
    await run.retry()
    clock.ahead = -HOUR
    async with log.worker():
        assert await run.result(10) == "done"


async def test_what_log_run_goes_on_with(log: EffectLog, clock: SettableClock) -> None:
    keyed_run = plain.with_options(idempotency_key="a")
    await log.enqueue(keyed_run)
    clock.ahead = -HOUR
    async with asyncio.timeout(10):
        assert await log.run(keyed_run) == "done"


async def test_what_was_taken_over_and_what_was_given_back(tmp_path: Path, clock: SettableClock) -> None:
    store = SqliteStore(tmp_path / "runs.db", clock=clock)
    await store.open()
    claim = c.Claim("a", "a", 30.0, (c.TaskLimit(("t",)),), 10)
    new = [NewRun(id=name, task="t", args=b"[]") for name in ("gone", "given")]
    await store.apply([c.CreateRuns((run,), scope="t") for run in new])
    await store.apply([claim])
    gone = c.EndAttempt(
        c.Fence("gone", 1), AttemptOutcome.EXPIRED, RunState.PENDING, c.Guard.LAPSED, frozenset({"a"})
    )
    given = c.EndAttempt(c.Fence("given", 1), AttemptOutcome.RELEASED, RunState.PENDING, delay=60.0)
    await store.apply([gone, given])
    clock.ahead = -HOUR
    assert (await store.due(["t"])).now
    (outcome,) = await store.apply([claim])
    assert isinstance(outcome, c.Claimed)
    assert {run.row.id for run in outcome.runs} == {"gone", "given"}
    await store.close()


@pytest.mark.slow
@pytest.mark.parametrize("ahead", [-HOUR, HOUR])
async def test_a_sleep_of_an_attempt_under_way_is_as_long_as_it_was_to_be(
    log: EffectLog, clock: SettableClock, ahead: float
) -> None:
    steps[:] = [lambda: setattr(clock, "ahead", ahead)]
    async with log.worker():
        assert 1.0 < await (await log.enqueue(naps_beside, 1.1)).result(20) < 15


@pytest.mark.parametrize("outcome", [AttemptOutcome.EXPIRED, AttemptOutcome.RELEASED])
async def test_what_was_under_way_and_keeps_its_place(
    tmp_path: Path, clock: SettableClock, outcome: AttemptOutcome
) -> None:
    """The clock is set back first, and then the worker dies, or leaves."""
    store = SqliteStore(tmp_path / "runs.db", clock=clock)
    await store.open()
    claim = c.Claim("a", "a", 30.0, (c.TaskLimit(("t",)),), 10)
    await store.apply([c.CreateRuns((NewRun(id="run", task="t", args=b"[]"),), scope="t")])
    await store.apply([claim])
    clock.ahead = -HOUR
    await store.apply(
        [c.EndAttempt(c.Fence("run", 1), outcome, RunState.PENDING, c.Guard.LAPSED, frozenset({"a"}))]
    )
    assert (await store.due(["t"])).now
    (claimed,) = await store.apply([claim])
    assert isinstance(claimed, c.Claimed)
    assert [run.row.id for run in claimed.runs] == ["run"]
    await store.close()


@pytest.mark.parametrize("kind", [MarkKind.RATE, MarkKind.DOUBT])
async def test_what_waits_for_a_limit_or_to_ask_about_a_doubt_again(
    tmp_path: Path, clock: SettableClock, kind: MarkKind
) -> None:
    store = SqliteStore(tmp_path / "runs.db", clock=clock)
    await store.open()
    beat = c.ReportWorker("a", "a", "host", 1, 1, None)
    claim = c.Claim("a", "a", 30.0, (c.TaskLimit(("t",)),), 10)
    await store.apply([c.CreateRuns((NewRun(id="run", task="t", args=b"[]"),), scope="t")])
    await store.apply([claim])
    wait = c.Wait(kind, "charge", delay=20.0)
    fence = c.Fence("run", 1)
    await store.apply(
        [start(fence), c.EndAttempt(fence, AttemptOutcome.WAITED, RunState.WAITING, wait=wait), beat]
    )
    clock.ahead = -HOUR
    await store.apply([beat])
    await store.apply([beat])
    due = await store.due(["t"])
    assert not due.now
    assert due.next_in is not None
    assert due.next_in <= 20.0
    clock.ahead += 21.0
    (claimed,) = await store.apply([claim])
    assert isinstance(claimed, c.Claimed)
    assert [run.row.id for run in claimed.runs] == ["run"]
    await store.close()


async def test_those_who_waited_longest_come_first(tmp_path: Path, clock: SettableClock) -> None:
    # Else a steady stream of new runs would keep them waiting until the clock has caught up after all.
    store = SqliteStore(tmp_path / "runs.db", clock=clock)
    await store.open()
    await store.apply([c.CreateRuns((NewRun(id="before", task="t", args=b"[]"),), scope="t")])
    clock.ahead = -HOUR
    await store.apply([c.CreateRuns((NewRun(id="after", task="t", args=b"[]"),), scope="t")])
    for keyed_too in (False, True):
        claim = c.Claim("a", "a", 30.0, (c.TaskLimit(("t",), keyed=keyed_too),), 1)
        (outcome,) = await store.apply([claim])
        assert isinstance(outcome, c.Claimed)
        assert [run.row.id for run in outcome.runs] == [["before"], ["after"]][keyed_too]
    await store.close()
