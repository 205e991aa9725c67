"""Danger: "another request with this key is in flight" is taken for a failure, and the run ends while it
succeeds."""

import asyncio
from collections.abc import Iterator
from datetime import timedelta
from itertools import pairwise
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.polling import eventually

from effectlog import EffectLog, Retry, durable_task, effect, operation_id
from effectlog._core.context import attempt_or_none
from effectlog._core.effects import after_error
from effectlog._core.effects.doubt_policy import in_flight_again
from effectlog.destinations import Verdict
from effectlog.testing.destinations import KINDS, CountingDestination, Fault, send

pytestmark = allows("no-key")

bank: list[CountingDestination] = []


@pytest.fixture
def destination() -> Iterator[CountingDestination]:
    """Its first request takes long, and the client gives up on it early."""
    with CountingDestination("replay") as running:
        running.next_request(Fault(delay_before=60))
        bank[:] = [running]
        yield running


def request() -> str:
    """Only the first one times out, and no other overtakes it on a busy machine."""
    (running,) = bank
    timeout = 20.0 if running.requests() else 0.3
    try:
        return str(send(running.url, {"operation": "one"}, key=operation_id(), timeout=timeout)["id"])
    except TimeoutError:
        running.wait_for_requests(1)
        raise


contract = KINDS["replay"].contract


@effect(key="send", name="in-flight/bare", destination=contract)
def bare() -> str:
    return request()


@effect(key="send", name="in-flight/inside", destination=contract, retry=Retry(max_attempts=2, delay=0.0))
async def inside() -> str:
    return await asyncio.to_thread(request)


@durable_task(name="in-flight", retry=Retry(max_attempts=2, delay=0.0))
def by_the_run() -> str:
    return bare()


@durable_task(name="in-flight-inside", retry=Retry(max_attempts=1))
async def by_the_effect() -> str:
    return await inside()


async def in_flight(destination: CountingDestination, count: int) -> None:
    await eventually(
        lambda: [seen.outcome for seen in destination.requests()].count("in_flight") >= count, timeout=20
    )


@pytest.mark.parametrize("task", [by_the_run, by_the_effect], ids=["run", "effect"])
async def test_an_in_flight_response_is_retried_with_the_same_key_until_success(
    log: EffectLog, destination: CountingDestination, task: Any
) -> None:
    async with log.worker():
        run = await log.enqueue(task)
        await in_flight(destination, 3)
        destination.release()
        assert await run.result(timeout=20) == "effect-1"
    record = await run.record()
    assert len(destination.effects()) == 1
    assert len({seen.key for seen in destination.requests()}) == 1
    expected = ["error", "succeeded"] if task is by_the_run else ["succeeded"]
    assert [attempt.outcome for attempt in record.attempts] == expected
    assert record.effects[0].requests == len(destination.requests()) >= 5


async def test_an_in_flight_response_uses_up_no_retry_of_the_effect(log: EffectLog) -> None:
    answers = [BlockingIOError("in flight"), ConnectionError("no answer")]

    def classify(error: BaseException) -> Verdict:
        return Verdict.IN_FLIGHT if isinstance(error, BlockingIOError) else Verdict.UNKNOWN

    @effect(
        key="send", destination=contract.replace(classify=classify), retry=Retry(max_attempts=2, delay=0.0)
    )
    def pay() -> str:
        if answers:
            raise answers.pop(0)
        return "paid"

    @durable_task(name="in-flight/then an error", retry=Retry(max_attempts=1))
    def pays() -> str:
        return pay()

    assert await log.run(pays) == "paid"


@pytest.mark.slow
async def test_a_run_past_its_in_flight_budget_is_released_and_resumes_later(
    log: EffectLog, destination: CountingDestination, monkeypatch: pytest.MonkeyPatch, until: Any
) -> None:
    monkeypatch.setattr(after_error, "IN_FLIGHT_BUDGET", 0.3)
    monkeypatch.setattr("effectlog._core.execution.outcome.GIVE_BACK_DELAY", 0.3)
    async with log.worker():
        run = await log.enqueue(by_the_run)
        record = await eventually(run.record, lambda record: len(record.attempts) >= 4, timeout=20)
        destination.release()
        assert await run.result(timeout=20) == "effect-1"
    outcomes = [attempt.outcome for attempt in record.attempts[:3]]
    assert outcomes == ["error", "released", "released"]
    assert "still in flight at simulated/replay" in record.attempts[1].error.message
    for earlier, later in pairwise(record.attempts[1:4]):
        assert (later.started_at - earlier.ended_at).total_seconds() >= 0.29
    assert len(destination.effects()) == 1


@effect(key="beside")
async def beside() -> None:
    while attempt_or_none().stop is None:
        await asyncio.sleep(0.002)
    await asyncio.sleep(0.05)  # What interrupts it does so at once.


@durable_task(name="in-flight-beside")
async def by_one_of_two() -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(inside())
        group.create_task(beside())


async def test_an_in_flight_release_lets_concurrent_requests_finish_first(
    log: EffectLog, destination: CountingDestination, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(after_error, "IN_FLIGHT_BUDGET", 0.3)
    async with log.worker():
        run = await log.enqueue(by_one_of_two)
        record = await eventually(
            run.record, lambda record: record.attempts and record.attempts[0].outcome, timeout=20
        )
    assert "still in flight at simulated/replay" in record.attempts[0].error.message
    assert {effect.key: effect.in_doubt for effect in record.effects} == {"send": True, "beside": False}


async def test_a_parked_run_waits_as_long_as_the_destination_asks(
    log: EffectLog, destination: CountingDestination
) -> None:
    slow = contract.replace(in_flight_wait=timedelta(seconds=30))

    @effect(key="send", name="in-flight/slow", destination=slow)
    def send_slowly() -> str:
        return request()

    @durable_task(name="in-flight-slow", retry=Retry(max_attempts=2, delay=0.0))
    def task() -> str:
        return send_slowly()

    async with log.worker():
        run = await log.enqueue(task)
        record = await eventually(run.record, lambda record: record.state == "waiting", timeout=20)
    assert (record.due_at - record.attempts[-1].ended_at).total_seconds() >= 29


def test_the_pauses_grow_from_what_the_contract_says_to_a_minute() -> None:
    assert [in_flight_again(times, 2.0) for times in range(1, 8)] == [2, 4, 8, 16, 32, 60, 60]
    assert [in_flight_again(times, 90.0) for times in (1, 2)] == [90, 90]
    assert in_flight_again(10**6, 0.0) > 0
