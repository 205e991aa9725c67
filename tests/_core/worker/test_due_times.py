"""Delays and retries have stored due times: nothing starts early, and nothing due waits for a poll."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest
from support.polling import eventually
from support.worker_processes import Field
from worker_app import bare, limited, note, quick, slow

from effectlog import ConfigurationError, EffectLog, Retry, RunState, durable_task
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

LATEST = 0.25
"""Seconds after its due time at which the body of a run has begun on an idle worker, on a disk that others
use as well.

What missed its time would wait for the next look at the store, which takes a second."""


CLOCKS_APART = 0.01
"""Seconds by which the wall clock, in which due times are, and the monotonic one may drift in a test."""


@durable_task(name="fails once", retry=Retry(delay=0.4, jitter=0.0))
async def fails_once(what: str) -> str:
    note(f"try {what}")
    if not [line for line in _lines() if line.endswith(f"failed {what}")]:
        note(f"failed {what}")
        raise RuntimeError(what)
    return what


def _lines() -> list[str]:
    import os
    from pathlib import Path

    return Path(os.environ["REQUESTS"]).read_text(encoding="utf-8").splitlines()


def _begins(field: Field) -> dict[str, float]:
    return {request.what: request.at for request in field.requests()}


@pytest.mark.timed
async def test_a_run_starts_when_it_is_due(field: Field, log: EffectLog) -> None:
    async with log.worker():
        await (await log.enqueue(bare, "warm")).result(10)
        begun = time.monotonic()
        delays = {f"after {n}": 0.15 + n * 0.31 for n in range(6)}  # Apart, so that each needs its own.
        runs = [await log.enqueue(bare.with_options(delay=delay), what) for what, delay in delays.items()]
        at = datetime.now(UTC) + timedelta(seconds=0.5)
        runs.append(await log.enqueue(bare.with_options(at=at), "at"))
        delays["at"] = at.timestamp() - time.time() + time.monotonic() - begun
        await asyncio.gather(*(run.result(10) for run in runs))
    late = sorted(_begins(field)[what] - begun - delay for what, delay in delays.items())
    print(f"late by {late[0] * 1000:.0f} to {late[-1] * 1000:.0f} ms")
    # Half of them: the machine that runs tests is busy with other things as well.
    assert late[0] >= 0
    assert late[len(late) // 2] < LATEST, late


@pytest.mark.timed
async def test_a_run_starts_on_time_behind_one_that_a_limit_keeps_waiting(
    field: Field, log: EffectLog
) -> None:
    async with log.worker():
        first = await log.enqueue(limited, "first", 1.0)
        blocked = await log.enqueue(limited, "blocked", 0.0)
        begun = time.monotonic()
        field_wait = await log.enqueue(bare.with_options(delay=0.3), "timed")
        await field_wait.result(10)
        late = _begins(field)["timed"] - begun - 0.3
        assert -CLOCKS_APART < late < LATEST, late
        await asyncio.gather(first.result(10), blocked.result(10))


@pytest.mark.timed
async def test_what_became_due_while_everything_was_stopped_starts_at_once(field: Field) -> None:
    async with EffectLog(field.db) as log:
        runs = [await log.enqueue(bare.with_options(delay=0.2), str(n)) for n in range(5)]
    await asyncio.sleep(0.3)
    async with EffectLog(field.db) as log, log.worker():
        up = time.monotonic()
        results = [await (await log.get_run(run.id)).result(10) for run in runs]
    assert results == [str(n) for n in range(5)]
    assert max(_begins(field).values()) - up < LATEST


@pytest.mark.timed
async def test_a_restart_neither_loses_nor_hurries_a_retry(field: Field) -> None:
    async with EffectLog(field.db) as log:
        async with log.worker():
            run = await log.enqueue(fails_once, "a")
            field.file.touch()
            await eventually(run.record, lambda record: record.error is not None, interval=0.005)
        record = await run.record()
        assert record.state is RunState.PENDING
    async with EffectLog(field.db) as log, log.worker():
        assert await (await log.get_run(run.id)).result(10) == "a"
    first, second = (request.at for request in field.requests() if request.what.startswith("try"))
    assert 0.4 <= second - first < 0.4 + LATEST + 0.1, second - first


async def test_a_run_executed_here_waits_until_it_is_due(field: Field, log: EffectLog) -> None:
    begun = time.monotonic()
    at = datetime.now(UTC) + timedelta(seconds=0.3)
    options = (quick.with_options(delay=0.3), quick.with_options(at=at))
    await asyncio.gather(
        *(log.run(option, what) for option, what in zip(options, ("delay", "at"), strict=True))
    )
    assert min(_begins(field).values()) - begun >= 0.3 - CLOCKS_APART


@pytest.mark.timed
@pytest.mark.parametrize("delay", [0.9, 0.0], ids=["the same call", "a call without the delay"])
async def test_a_killed_call_that_waited_goes_on_waiting_for_the_stored_time(
    field: Field, log: EffectLog, delay: float
) -> None:
    begun = time.monotonic()
    waiting = field.start("inline", task="quick", key="k", delay=0.9, args=["a"])
    records = await eventually(log.list_runs, interval=0.005)
    waiting.kill()
    again = field.start("inline", task="quick", key="k", delay=delay, args=["a"])
    assert again.pipe.poll(10)
    assert again.pipe.recv() == "a"
    due = records[0].due_at.timestamp() - time.time() + time.monotonic()
    (request,) = field.requests()
    assert due >= begun + 0.9 - CLOCKS_APART
    assert due - CLOCKS_APART <= request.at < due + 0.8


@pytest.mark.paced
async def test_a_killed_call_does_not_hurry_a_retry(field: Field, log: EffectLog) -> None:
    """``failing`` pauses for a second between its two attempts."""
    doomed = field.start("inline", task="failing", key="k", args=["a"])
    await eventually(log.list_runs, lambda records: records and records[0].error is not None, interval=0.005)
    doomed.kill()
    field.start("inline", task="failing", key="k", args=["a"])
    first, second = field.wait_for(lambda all_: len(all_) == 2)
    assert second.at - first.at >= 1.0 - CLOCKS_APART


async def test_no_peer_runs_a_retry_before_its_due_time(field: Field, movable_clock: MovableClock) -> None:
    tries: Counter[str] = Counter()

    @durable_task(name="fails first", retry=Retry(delay=5.0, jitter=0.0))
    async def fails_first(what: str) -> None:
        tries[what] += 1
        if tries[what] == 1:
            raise RuntimeError(what)

    one, two = (EffectLog(SqliteStore(field.db, clock=movable_clock)) for _ in range(2))
    async with one, two, one.worker(), two.worker():
        runs = await one.enqueue_many(fails_first, [(str(n),) for n in range(100)])
        for run in runs:
            await eventually(run.record, lambda record: record.error is not None)
        movable_clock.advance(4.99)
        # A claim takes the longest overdue first, so it would take the retries along with this run.
        last = await two.enqueue(bare.with_options(delay=0.009), "last")
        movable_clock.advance(0.009)
        await last.result(60)
        assert {len((await run.record()).attempts) for run in runs} == {1}
        movable_clock.advance(0.002)
        await asyncio.gather(*(run.result(60) for run in runs))
    assert list(tries.values()) == [2] * 100


async def test_a_time_that_means_nothing_is_refused(log: EffectLog) -> None:
    with pytest.raises(ConfigurationError, match="no time zone"):
        quick.with_options(at=datetime(2030, 1, 1, 12, 0))  # noqa: DTZ001 - that is the point
    for never in (float("nan"), float("inf"), -1.0):
        with pytest.raises(ConfigurationError, match="seconds from 0 on"):
            quick.with_options(delay=never)
    paris = datetime.fromisoformat("2030-01-01T12:00:00+01:00")
    record = await (await log.enqueue(quick.with_options(at=paris), "later")).record()
    assert record.due_at == paris
    assert record.due_at.tzinfo is UTC


# Workers are killed exactly when delayed runs become due: each run happens once, none early, none
# never.

RUNS, WAVES, APART = 200, 5, 0.4


@pytest.mark.slow
async def test_delayed_runs_all_succeed_and_none_starts_early_despite_worker_kills(
    field: Field, log: EffectLog
) -> None:
    workers = [field.worker() for _ in range(2)]
    first = datetime.now(UTC) + timedelta(seconds=1.0)
    waves = [first + timedelta(seconds=APART * n) for n in range(WAVES)]
    due = {str(n): waves[n % WAVES] for n in range(RUNS)}
    calls = (log.enqueue(slow.with_options(at=at), what, 0.05) for what, at in due.items())
    runs = await asyncio.gather(*calls)
    for n, wave in enumerate(waves):
        killed_at = wave + timedelta(seconds=0.02 * n)  # From before the claim to amid the effects.
        await asyncio.sleep((killed_at - datetime.now(UTC)).total_seconds())
        if wave == waves[-1]:  # On a busy machine, the workers may not even have started by now.
            await eventually(lambda: any(due[what] == waves[-1] for what in field.whats()), interval=0.002)
        for worker in workers:
            worker.kill()
        workers = [field.worker() for _ in workers]
    assert await asyncio.gather(*(run.result(45) for run in runs)) == list(due)
    monotonic = time.time() - time.monotonic()
    assert all(request.at + monotonic >= due[request.what].timestamp() - 0.01 for request in field.requests())
    requests, records = Counter(field.whats()), await log.list_runs(limit=2 * RUNS)
    assert len(records) == RUNS
    for record in records:
        (effect,) = record.effects
        # What was amid its request when the worker died is asked again; killed before it, it had not been
        # asked at all.
        assert 1 <= requests[str(effect.result)] <= effect.requests <= len(record.attempts)
    again = sum(len(record.attempts) - 1 for record in records)
    print(f"{again} second attempts, {sum(count > 1 for count in requests.values())} second requests")
    assert again, "no kill came while runs were being executed"
