"""Danger: a worker is told to go while a request is under way. Interrupted, its effect is in doubt, and the
next worker sends it again."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest
from support.polling import eventually
from support.worker_processes import Field, Process
from worker_app import delivers, pays, pays_and_blocks, pays_on_a_thread

from effectlog import AttemptOutcome, EffectLog, EffectState, Run, RunState
from effectlog.testing.destinations import CountingDestination, Fault

SOON = 10.0
"""Seconds, on a busy machine: what waits for the answer, or for the end of a lease, takes 30 and more."""
KILLED = 128 + signal.SIGTERM
WAYS = pytest.mark.parametrize(
    ("field", "task"),
    [("sqlite", pays), ("sqlite", pays_and_blocks), ("sqlite", pays_on_a_thread), ("postgresql", pays)],
    ids=["an async effect", "a blocked loop", "a sync task", "postgresql"],
    indirect=["field"],
)


@pytest.fixture
def field(field: Field, request: pytest.FixtureRequest) -> Field:
    if getattr(request, "param", "") == "postgresql":
        field.db = request.getfixturevalue("postgres_database")
    return field


@pytest.fixture
def destination() -> Iterator[CountingDestination]:
    """One that takes the first request at once, and answers when it is released."""
    with CountingDestination("replay") as running:
        running.next_request(Fault(delay_after=60))
        yield running


async def told_to_go(
    field: Field, log: EffectLog, destination: CountingDestination, task: Any, **options: Any
) -> tuple[Process, Run[str]]:
    """A worker that has a request under way, and its first signal."""
    leaving = field.worker(tell_log=True, **options)
    run: Run[str] = await log.enqueue(task, destination.url, "A-42")
    await asyncio.to_thread(destination.wait_for_requests, 1)
    leaving.signal(signal.SIGTERM)
    return leaving, run


async def time_is_up(field: Field) -> None:
    """The worker says that no effect begins any more."""
    await asyncio.to_thread(
        field.wait_for, lambda all_: any("time to drain is over" in one.what for one in all_)
    )


async def marked(log: EffectLog, run: Run[Any]) -> None:
    """The store has it as being released."""
    await eventually(
        lambda: log.run_service.summary(run.id), lambda summary: summary.row.releasing, interval=0.005
    )


def receipts(field: Field) -> list[str]:
    return [what for what in field.whats() if what.startswith("receipt")]


@WAYS
async def test_a_request_outlasts_the_drain_and_is_sent_once(
    field: Field, destination: CountingDestination, task: Any
) -> None:
    async with EffectLog(field.db) as log:
        leaving, run = await told_to_go(field, log, destination, task, drain=0.1)
        await time_is_up(field)
        assert (await run.record()).state is RunState.RUNNING
        destination.release()
        assert await asyncio.to_thread(leaving.wait) == 0
        record = await run.record()
        assert record.state is RunState.PENDING
        assert [attempt.outcome for attempt in record.attempts] == [AttemptOutcome.RELEASED]
        assert [effect.state for effect in record.effects] == [EffectState.COMPLETED]
        assert receipts(field) == [], "an effect began after the time was over"
        field.worker()
        assert await run.result(SOON) == "receipt A-42"
    assert len(destination.requests()) == 1
    assert receipts(field) == ["receipt A-42"]


@WAYS
async def test_a_worker_that_is_killed_for_its_request_has_not_crashed(
    field: Field, destination: CountingDestination, task: Any
) -> None:
    async with EffectLog(field.db) as log:
        leaving, run = await told_to_go(field, log, destination, task, drain=0.1)
        await time_is_up(field)
        killed = leaving.kill()
        field.worker()
        assert await run.result(SOON) == "receipt A-42"
        assert time.monotonic() - killed < SOON, "it waited for the lease"
        record = await run.record()
        assert [attempt.outcome for attempt in record.attempts] == [
            AttemptOutcome.RELEASED,
            AttemptOutcome.SUCCEEDED,
        ]
        error = record.attempts[0].error
        assert error is not None
        assert "given back by its worker" in error.message
        assert "crash" not in error.message
    # Whether the first one was answered is known to nobody, so it is made again under the same key.
    assert (len(destination.requests()), len(destination.effects())) == (2, 1)


async def test_a_drain_without_a_limit_marks_its_run_and_finishes_it(
    field: Field, destination: CountingDestination
) -> None:
    async with EffectLog(field.db) as log:
        leaving, run = await told_to_go(field, log, destination, pays_on_a_thread, mark_after=0.1)
        await marked(log, run)
        destination.release()
        assert await asyncio.to_thread(leaving.wait) == 0
        record = await run.record()
        assert record.result == "receipt A-42"
        assert len(record.attempts) == 1
    assert len(destination.requests()) == 1


@pytest.mark.parametrize(
    ("task", "status"),
    [(pays_on_a_thread, 0), (pays_and_blocks, KILLED), (pays, KILLED)],
    ids=["a thread of ours", "a blocked loop", "a thread that keeps the interpreter"],
)
async def test_a_second_signal_does_not_wait_for_the_request(
    field: Field, destination: CountingDestination, task: Any, status: int
) -> None:
    async with EffectLog(field.db) as log:
        leaving, run = await told_to_go(field, log, destination, task, drain=0.1)
        await time_is_up(field)
        second = leaving.signal(signal.SIGTERM)
        assert await asyncio.to_thread(leaving.wait) == status
        assert time.monotonic() - second < SOON
        field.worker()
        assert await run.result(SOON) == "receipt A-42"
        assert (await run.record()).attempts[0].outcome is AttemptOutcome.RELEASED
    assert (len(destination.requests()), len(destination.effects())) == (2, 1)


@pytest.mark.paced
async def test_a_request_that_is_awaited_keeps_its_lease(
    field: Field, destination: CountingDestination
) -> None:
    async with EffectLog(field.db, lease=0.9) as log:
        leaving, run = await told_to_go(field, log, destination, pays, drain=0.1, lease=0.9)
        await time_is_up(field)
        async with log.worker(tasks=[pays]):  # Other tests may have declared another task of this name.
            await asyncio.sleep(1.5)
            assert (await run.record()).state is RunState.RUNNING, "taken over from a worker that is alive"
            destination.release()
            assert await asyncio.to_thread(leaving.wait) == 0
            assert await run.result(SOON) == "receipt A-42"
    assert len(destination.requests()) == 1


# The receiver has it and the worker goes before it is recorded: a clean restart sends nothing again,
# a crash once.

RESTARTS = 5


@pytest.mark.parametrize("kills", [0, 1, 3])
async def test_each_crash_costs_one_more_request_and_no_clean_restart_any(
    field: Field, log: EffectLog, kills: int
) -> None:
    run = await log.enqueue(delivers, "a", kills)
    for start in range(RESTARTS + 1):
        worker = field.worker()
        if start > kills:
            worker.signal(signal.SIGTERM)
        # It goes by itself up to the delivery that lets it live: killed, or drained by the signal amid its
        # effect.
        assert worker.wait() == (-signal.SIGKILL if start < kills else 0)
        assert len(field.requests()) == min(start, kills) + 1
    assert await run.result(10) == "a"
    (effect,) = (await run.record()).effects
    assert effect.requests == len((await run.record()).attempts) == kills + 1
    assert set(field.whats()) == {f"deliver a {effect.operation_id}"}
