"""Danger: a kill, a second process or an upgrade loses the count of copies, or the run."""

from __future__ import annotations

import pytest
from support.moved_time import HOUR, MINUTE
from support.moved_workers import workers
from support.platforms import kill
from support.polling import eventually
from support.released_builds import SEVENTH, environment_of

from effectlog import durable_task

__all__ = ["workers"]
pytestmark = pytest.mark.slow


def declared(name: str):
    return durable_task(name=name)(lambda: None)  # Only the workers' own declaration runs.


@pytest.mark.gate_runs("postgres")
async def test_kills_during_the_waits_change_neither_the_count_nor_the_times(log, clock, provider, workers):
    provider.go_down("timeouts", 5 * HOUR)
    run = await log.enqueue(declared("mail"))
    workers.start()
    for seconds in (MINUTE, 10 * MINUTE, 50 * MINUTE, HOUR):
        second = workers.start()
        await clock.work(log, seconds, step=seconds / 3)
        kill(second.pid)
    first, _, third, fourth = provider.requests["mail"]
    assert (third - first >= 2 * MINUTE, fourth - first >= HOUR) == (True, True)
    assert (await run.record()).state == "held"


@pytest.mark.gate_runs("sqlite-*")
@pytest.mark.parametrize("task", ["mail", "outer"])
async def test_a_kill_in_each_request_counts_as_no_answer(log, clock, provider, workers, task):
    provider.go_down("killed", 5 * HOUR)
    await log.enqueue(declared(task))
    for number in range(1, 5):
        process = workers.start()
        if number > 2:
            await clock.work(log, 0)  # It sends nothing until the copy is due.
            assert len(provider.requests["mail"]) == number - 1
            clock.advance(2.5 * MINUTE if number == 3 else HOUR)
        await eventually(lambda number=number: len(provider.requests["mail"]) == number)
        kill(process.pid)
    workers.start()
    await eventually(lambda: log.list_runs(state="held"))
    assert provider.applied == {"mail": 4}


@pytest.mark.gate_runs("sqlite")
async def test_a_declared_429_costs_no_copy_and_ends_no_doubt_of_a_kill(log, clock, provider, workers):
    provider.go_down("killed", HOUR)
    run = await log.enqueue(declared("busy"))
    process = workers.start()
    await eventually(lambda: provider.requests["mail"])
    kill(process.pid)
    provider.go_down("429", 2 * HOUR)
    process = workers.start()
    await clock.work(log, HOUR, step=20 * MINUTE)
    assert (await run.record()).effects[0].in_doubt
    kill(process.pid)
    workers.start()
    await clock.work(log, step=20 * MINUTE)
    assert ((await run.record()).state, provider.applied) == ("succeeded", {"mail": 2})
    assert len(provider.requests["mail"]) > 6


@pytest.mark.gate_runs("sqlite")
async def test_a_kill_in_the_last_copy_holds_an_inner_run_that_a_plain_call_has_made(
    log, clock, provider, workers
):
    @durable_task(name="inner", key="inner", retry="caller")
    async def inner() -> None:
        raise ConnectionRefusedError

    with pytest.raises(ConnectionRefusedError):
        await inner()
    provider.go_down("timeouts", 5 * HOUR)
    await log.enqueue(declared("outer"))
    process = workers.start()
    await clock.work(log, 6 * MINUTE, step=3 * MINUTE)
    provider.go_down("killed", 5 * HOUR)
    clock.advance(HOUR)
    await eventually(lambda: len(provider.requests["mail"]) == 4)
    kill(process.pid)
    workers.start()
    await eventually(lambda: log.list_runs(state="held"), timeout=30)
    assert provider.applied == {"mail": 4}


@pytest.mark.history
@pytest.mark.gate_runs("sqlite")
async def test_a_retry_keeps_the_count_of_runs_that_0_5_has_failed(log, clock, provider, workers):
    provider.go_down("timeouts", 2 * HOUR)
    runs = [await log.enqueue(declared(name)) for name in ("mail", "put")]
    old = workers.start(environment_of(SEVENTH))
    await clock.work(log, 20 * MINUTE, step=2.5 * MINUTE)
    assert [(await run.record()).state for run in runs] == ["failed", "failed"]
    kill(old.pid)
    await log.retry_runs(state="failed")
    workers.start()
    await clock.work(log, 4 * HOUR, step=HOUR)
    assert [(await run.record()).state for run in runs] == ["held", "succeeded"]
    assert provider.applied == {"mail": 4, "put": 1}
