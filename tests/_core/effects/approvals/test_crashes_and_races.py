"""Danger: a process dies, or two people and the clock are at work at once, and a payment is made without an
approval, twice, or never.

The table of crashes and races, row by row.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import signal as signals
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from datetime import timedelta
from typing import Any

import pytest
from approval_app import run_until_killed, settle
from support.polling import eventually

from effectlog import (
    ActionRefused,
    EffectLog,
    EffectRejected,
    QuestionRecord,
    Retry,
    Run,
    RunRecord,
    RunState,
    durable_task,
    effect,
)
from effectlog.store import commands as c
from effectlog.store.from_url import resolve_store
from effectlog.testing.crash_points import Boundary, stopping
from effectlog.testing.destinations import CountingDestination

Asked = Callable[..., Awaitable[list[QuestionRecord]]]
Reached = Callable[..., Awaitable[RunRecord]]

KEY = "payout:A"


@pytest.fixture
def bank() -> Iterator[CountingDestination]:
    with CountingDestination("replay") as destination:
        yield destination


async def killed(store: str, point: Boundary) -> None:
    """A worker that dies there, by SIGKILL."""
    child = multiprocessing.get_context("spawn").Process(target=run_until_killed, args=(store, point))
    await asyncio.to_thread(child.start)
    await asyncio.to_thread(child.join, 60)
    assert child.exitcode == -signals.SIGKILL, f"the child did not come to {point}"


# --- crashes -----------------------------------------------------------------------------------


@pytest.mark.parametrize("moment", ["before", "after"])
async def test_a_crash_around_the_question_asks_it_once(
    store: str, log: EffectLog, asked: Asked, bank: CountingDestination, moment: str
) -> None:
    run = await log.enqueue(settle, bank.url, "A", 1999)
    await killed(store, Boundary(moment, "asked", KEY))
    assert [q.number for q in (await run.record()).questions] == ([1] if moment == "after" else [])
    async with log.worker(tasks=[settle]):
        (question,) = await asked(run)
        assert question.number == 1
        await log.approve(run.id, KEY, by="ann")
        await run.result(30)
    assert len(bank.requests()) == len(bank.effects()) == 1


async def test_an_approval_given_while_everybody_is_dead_is_used_by_who_comes_next(
    store: str, log: EffectLog, bank: CountingDestination
) -> None:
    run = await log.enqueue(settle, bank.url, "A", 1999)
    await killed(store, Boundary("after", "asked", KEY))
    assert await log.approve(run.id, KEY, by="ann") == "running", "its owner was not seen to die yet"
    async with log.worker(tasks=[settle]):
        await run.result(30)
    record = await run.record()
    assert [attempt.outcome for attempt in record.attempts] == ["expired", "succeeded"]
    assert len(bank.effects()) == len(record.questions) == 1


@pytest.mark.parametrize(
    ("point", "requests"),
    [
        (Boundary("before", "started", KEY), 1),
        (Boundary("after", "started", KEY), 1),
        (Boundary("before", "completed", KEY), 2),
        (Boundary("after", "completed", KEY), 1),
    ],
    ids=str,
)
async def test_a_crash_after_the_approval_asks_nobody_again(
    store: str, log: EffectLog, asked: Asked, bank: CountingDestination, point: Boundary, requests: int
) -> None:
    run = await log.enqueue(settle, bank.url, "A", 1999)
    async with log.worker(tasks=[settle]):
        await asked(run)
    await log.approve(run.id, KEY, by="ann")
    await killed(store, point)
    async with log.worker(tasks=[settle]):
        await run.result(30)
    assert len((await run.record()).questions) == 1
    assert len(bank.requests()) == requests
    assert len(bank.effects()) == 1


# --- people, clocks and endings at once --------------------------------------------------------


async def test_of_many_people_at_once_one_decides_and_the_others_are_told_who(
    store: str, log: EffectLog, asked: Asked, bank: CountingDestination
) -> None:
    async with log.worker(tasks=[settle]):
        run = await log.enqueue(settle, bank.url, "A", 1999)
        await asked(run)
        async with AsyncExitStack() as stack:
            desks = [await stack.enter_async_context(EffectLog(store, check_store=False)) for _ in range(3)]

            async def decide(number: int) -> str:
                who, desk = f"person {number}", desks[number % 3]
                try:
                    if number % 2:
                        await desk.approve(run.id, KEY, by=who)
                    else:
                        await desk.reject(run.id, KEY, by=who, reason="no")
                except ActionRefused as refused:
                    return refused.reason
                return who

            told = await asyncio.gather(*(decide(number) for number in range(12)))
        (first,) = [answer for answer in told if answer.startswith("person")]
        approved = int(first.split()[1]) % 2
        verb = "approved" if approved else "rejected"
        assert all(f"{verb} by {first} at" in answer for answer in told if answer != first)
        record = await _over(run)
    assert (record.state is RunState.SUCCEEDED, len(bank.effects())) == (bool(approved), approved)


sent: list[str] = []


@effect(key="wire:{order}", approval="Wire {order}?", approval_within=timedelta(seconds=1))
async def wire(order: str) -> str:
    sent.append(order)
    return order


@durable_task(name="wires in time", retry=Retry(max_attempts=1))
async def wires(order: str) -> str:
    try:
        return await wire(order)
    except EffectRejected as no:
        return "expired" if no.expired else "rejected"


@pytest.mark.slow
async def test_an_answer_at_the_last_moment_counts_or_is_refused(log: EffectLog) -> None:
    """Answers around the very time at which their questions expire: what was accepted is what happens."""
    sent.clear()

    async with log.worker(tasks=[wires]):
        runs = await log.enqueue_many(wires, [(str(number),) for number in range(30)])
        accepted = await asyncio.gather(*(_answer_near_the_end(log, run, n) for n, run in enumerate(runs)))
        results = [(await _over(run)).result for run in runs]
    assert results == [str(n) if yes else "expired" for n, yes in enumerate(accepted)]
    assert sorted(sent) == sorted(str(n) for n, yes in enumerate(accepted) if yes)


async def _answer_near_the_end(log: EffectLog, run: Run[str], number: int) -> bool:
    """Approve it from 15 ms before its question expires to 15 ms after; whether that was accepted."""
    questions = (await eventually(run.record, lambda record: record.questions, timeout=30)).questions
    assert questions[0].expires_at is not None
    left = questions[0].expires_at.timestamp() - log.run_service.engine.store.clock.wall()
    await asyncio.sleep(max(0.0, left + (number - 15) / 1000))
    try:
        await log.approve(run.id, f"wire:{number}", by="ann")
    except ActionRefused:
        return False
    return True


async def _over(run: Run[Any]) -> RunRecord:
    """The record of a run that has ended; it may be held for a moment before what was decided is seen."""
    return await eventually(run.record, lambda record: record.state.ended, timeout=30)


@pytest.mark.parametrize("answered_first", [True, False])
async def test_what_ended_takes_no_answer_and_begins_without_one(
    log: EffectLog, asked: Asked, bank: CountingDestination, answered_first: bool
) -> None:
    run = await log.enqueue(settle, bank.url, "A", 1999)
    async with log.worker(tasks=[settle]):
        await asked(run)
    if answered_first:
        await log.approve(run.id, KEY, by="ann")
    await run.cancel()
    with pytest.raises(ActionRefused, match="approved by ann" if answered_first else "the run is cancelled"):
        await log.approve(run.id, KEY, by="bob")
    await run.retry()
    async with log.worker(tasks=[settle]):
        (question,) = await asked(run)
        assert question.number == 2
        assert bank.requests() == []
        await log.approve(run.id, KEY, by="bob", question=question.id)
        await run.result(30)
    assert len(bank.effects()) == 1


async def test_an_answer_between_the_question_and_the_end_of_its_attempt_is_seen(
    store: str, log: EffectLog, bank: CountingDestination
) -> None:
    """The attempt stands still right before it is recorded as held."""
    paused, go_on = asyncio.Event(), asyncio.Event()
    loop = asyncio.get_running_loop()

    async def pause() -> None:  # On the engine's loop.
        loop.call_soon_threadsafe(paused.set)
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(_set(go_on), loop))

    run = await log.enqueue(settle, bank.url, "A", 1999)
    slow: Any = stopping(resolve_store(store), Boundary("before", "end"), pause)
    async with EffectLog(slow, check_store=False) as other, other.worker(tasks=[settle]):
        await asyncio.wait_for(paused.wait(), 30)
        assert await log.approve(run.id, KEY, by="ann") == "running"
        go_on.set()
        await run.result(30)  # It would raise RunHeld, had the answer been overlooked.
    assert len(bank.effects()) == 1


async def _set(event: asyncio.Event) -> None:
    await event.wait()


async def test_a_late_outcome_of_an_unapproved_effect_is_refused(
    log: EffectLog, asked: Asked, bank: CountingDestination
) -> None:
    run = await log.enqueue(settle, bank.url, "A", 1999)
    async with log.worker(tasks=[settle]):
        await asked(run)
    late = c.FinishEffect(c.Fence(run.id, 1), KEY, c.RequestOutcome.COMPLETED, result=b'"made up"')
    (outcome,) = await log.run_service.engine.commit(late)
    assert isinstance(outcome, c.Refused)
    record = await run.record()
    assert (record.state, record.effects) == (RunState.HELD, ())
    assert [question.open for question in record.questions] == [True]
