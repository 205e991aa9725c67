"""Danger: many runs that wait cost those who work: memory, places, claims, the end of a worker, or they wake
late."""

from __future__ import annotations

import asyncio
import gc
import statistics
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from support.forked import outcome
from support.polling import eventually

from effectlog import EffectLog, MarkKind, Run, durable_task, effect, signal, sleep
from effectlog._base.model import AttemptOutcome, RunState
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.worker.claim_loop import ClaimLoop
from effectlog.store import commands as c
from effectlog.store.from_url import resolve_store
from effectlog.store.protocol import Store
from effectlog.store.rows import NewRun

SOON = 1.5
"""Seconds that park a run."""
BATCH = 1000


@signal(key="go:{number}")
async def told_to_go(number: int) -> int:
    raise NotImplementedError


@durable_task(name="waits among many")
async def waits(number: int) -> int:
    if number % 2:
        await sleep("year", timedelta(days=365))
    return await told_to_go(number)


@durable_task(name="wakes in time")
async def wakes() -> None:
    await sleep("soon", SOON)


async def parked(log: EffectLog, count: int) -> None:
    """Wait until so many runs are parked."""
    store = log.run_service.engine.store
    await eventually(
        lambda: log.run_service.engine.read(store.health()),
        lambda health: health["states"].get("waiting") == count,
        timeout=60,
        interval=0.05,
    )


@pytest.mark.slow
@pytest.mark.gate_runs("sqlite")
async def test_two_thousand_parked_runs_leak_no_attempts_or_asyncio_tasks(log: EffectLog) -> None:
    async with log.worker(concurrency=50) as worker:
        runs = await log.enqueue_many(waits, [(number,) for number in range(2000)])
        await parked(log, len(runs))
        assert await worker._executor.wait(20)  # The store shows a park before its attempt hears of it.
        gc.collect()
        attempts = [found for found in gc.get_objects() if type(found) is Attempt]
        alive = sum(found.engine is log.run_service.engine for found in attempts)  # Not another test's.
        assert alive <= 50, "it keeps more than it has places for"
        assert len(asyncio.all_tasks()) < 20
        await runs[0].send(told_to_go.key(0), 7, by="test")
        assert await runs[0].result(10) == 7


@pytest.mark.slow
@pytest.mark.timed
async def test_a_drain_does_not_wait_for_parked_runs(log: EffectLog) -> None:
    worker = log.worker(concurrency=50)
    async with worker:
        await log.enqueue_many(waits, [(number,) for number in range(1000)])
        await parked(log, 1000)
        began = time.monotonic()
        assert await worker.drain()
        assert time.monotonic() - began < 1.0


@pytest.fixture
def no_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """An idle worker doesn't look for work by itself, so only a timer or a notification wakes a run."""
    monkeypatch.setattr("effectlog._core.worker.claim_loop.IDLE_INTERVAL", 600.0)


@pytest.mark.paced
@pytest.mark.usefixtures("no_polls")
async def test_a_worker_sets_its_timer_for_a_sleepers_time(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A busy machine makes any timer late, so this test reads what the timer is set for."""
    claim, timers = ClaimLoop._claim, {}

    async def noted(*args: Any) -> float:
        began = time.time()
        pause = await claim(*args)
        timers[began] = began + pause
        return pause

    monkeypatch.setattr(ClaimLoop, "_claim", noted)
    async with log.worker():
        run = await log.enqueue(wakes)
        await run.result(20)
    record = await run.record()
    (timer,) = record.marks
    assert record.attempts[1].started_at >= timer.value
    due = timer.value.timestamp()
    last_look = max(began for began in timers if began < due)
    assert timers[last_look] < due + 0.02  # A claim is followed by a look after 0.01 s.


def answer(store: str, run_id: str) -> None:
    with EffectLog(store, check_store=False) as log:
        log.sync.send(run_id, told_to_go.key(0), 7, by="another process")


@pytest.mark.usefixtures("no_polls")
async def test_a_signal_from_another_process_wakes_the_run_without_a_poll(log: EffectLog, store: str) -> None:
    async with log.worker():
        run: Run[int] = await log.enqueue(waits, 0)
        await parked(log, 1)
        assert await asyncio.to_thread(outcome, answer, store, run.id) == (0, None)
        assert await run.result(20) == 7


# --- a hundred thousand ---------------------------------------------------------------------------


async def park_many(store: Store, count: int) -> None:
    """Park runs as a worker does, without executing anything."""
    wait = c.Wait(MarkKind.SIGNAL, "never")
    for first in range(0, count, BATCH):
        ids = [f"parked-{number:07d}" for number in range(first, first + BATCH)]
        await store.apply([c.CreateRuns(tuple(NewRun(run_id, "many", b"[]") for run_id in ids), "many")])
        await store.apply([c.Claim("o", "w", 60.0, (c.TaskLimit(("many",)),), BATCH)])
        await store.apply(
            [
                c.EndAttempt(c.Fence(run_id, 1), AttemptOutcome.WAITED, RunState.WAITING, wait=wait)
                for run_id in ids
            ]
        )


async def claim_cost(store: Store, run_id: str) -> float:
    """Seconds of a claim that gets one run, of the task that all those wait for."""
    await store.apply([c.CreateRuns((NewRun(run_id, "many", b"[]"),), "many")])
    began = time.perf_counter()
    (claimed,) = await store.apply([c.Claim("o", "w", 60.0, (c.TaskLimit(("many",)),), 1)])
    took = time.perf_counter() - began
    assert isinstance(claimed, c.Claimed)
    assert [run.row.id for run in claimed.runs] == [run_id]
    end = c.EndAttempt(c.Fence(run_id, 1), AttemptOutcome.SUCCEEDED, RunState.SUCCEEDED, result=b"null")
    await store.apply([end])
    return took


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.timeout(900)
async def test_a_hundred_thousand_parked_runs_at_most_double_a_claims_time(
    store: str, tmp_path: Path
) -> None:
    """The two stores take turns, because a machine's speed drifts while one of them is filled."""
    full = resolve_store(store)
    on_server = store.startswith("postgres")
    empty = type(full)(store, schema="empty") if on_server else resolve_store(tmp_path / "empty.db")
    try:
        await full.open()
        await empty.open()
        await park_many(full, 100_000)
        turns = [[await claim_cost(one, f"run-{number}") for one in (empty, full)] for number in range(2000)]
    finally:
        await full.close()
        await empty.close()
    alone, beside = map(statistics.median, zip(*turns, strict=True))
    print(f"a claim takes {alone * 1000:.3f} ms, and {beside * 1000:.3f} ms beside 100,000 that wait")
    assert beside <= 2 * alone  # Larger tables cost up to a third more; reading every run, thirtyfold.


@effect(key="step:{number}")
async def step(number: int) -> None: ...


@durable_task(name="wakes with a journal")
async def wakes_with_a_journal() -> None:
    for number in range(5):
        await step(number)
    await sleep("nap", 1.2)


async def test_long_journals_that_wake_together_are_read_a_few_at_a_time(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("effectlog.store.rules.claims.MOST_RECORDS", 12)
    async with log.worker(tasks=[wakes_with_a_journal]):
        runs = [await log.enqueue(wakes_with_a_journal) for _ in range(6)]

        async def run_states():
            return {(await run.record()).state for run in runs}

        await eventually(run_states, lambda states: states == {RunState.WAITING}, timeout=20)
    await asyncio.sleep(1.2)  # All of them are due by now.
    claim = c.Claim("owner", "owner", 30.0, (c.TaskLimit(("wakes with a journal",)),), 100, suspects=True)
    taken = []
    for _ in range(3):
        (outcome,) = await log.run_service.engine.commit(claim)
        assert isinstance(outcome, c.Claimed)
        taken.append([len(run.effects) for run in outcome.runs])
    assert taken == [[5, 5]] * 3
