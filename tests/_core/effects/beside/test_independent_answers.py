"""Danger: an approved payment waits for the answer to another question, or for work that has nothing to do
with it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from support import side_by_side as shop
from support.side_by_side import SOON, WAYS, keep_back, makes, questions, requests, until

from effectlog import EffectLog, QuestionRecord, RunHeld, RunRecord, durable_task, effect

Asked = Callable[..., Awaitable[list[QuestionRecord]]]
Reached = Callable[..., Awaitable[RunRecord]]


@pytest.mark.parametrize("way", WAYS)
async def test_of_two_questions_the_one_that_is_answered_is_paid(
    log: EffectLog, asked: Asked, way: str
) -> None:
    async with log.worker():
        run = await log.enqueue(*makes(way, "pay ann", "pay bob"))
        await asked(run, 2)
        await log.approve(run.id, "pay:bob", by="ann")
        await until(lambda: shop.sent == ["pay bob"])
        (question,) = await asked(run, 1)
        assert (question.effect_key, question.number) == ("pay:ann", 1), "nobody is asked twice"
        await log.approve(run.id, "pay:ann", by="ann")
        assert await run.result(SOON) == ["pay ann", "pay bob"]
    assert requests() == {"pay ann": 1, "pay bob": 1}


@pytest.mark.parametrize("way", WAYS)
async def test_an_approved_effect_is_sent_while_another_request_is_in_flight(
    log: EffectLog, asked: Asked, way: str
) -> None:
    answer = keep_back("mail eve")
    async with log.worker():
        run = await log.enqueue(*makes(way, "pay ann", "mail eve", "pay bob"))
        await questions(run, 2)
        await until(lambda: "mail eve" in shop.sent)
        await log.approve(run.id, "pay:ann", by="ann")
        await until(lambda: "pay ann" in shop.sent)
        assert (await run.record()).state == "running"
        answer.set()
        await asked(run, 1)
        await log.approve(run.id, "pay:bob", by="ann")
        assert await run.result(SOON) == ["pay ann", "mail eve", "pay bob"]
        assert [str(attempt.outcome) for attempt in (await run.record()).attempts] == ["held", "succeeded"]
    assert requests() == {"pay ann": 1, "mail eve": 1, "pay bob": 1}


@pytest.mark.parametrize("way", WAYS)
async def test_a_rejection_fails_the_run_and_a_concurrent_request_completes(
    log: EffectLog, reached: Reached, way: str
) -> None:
    answer = keep_back("mail eve")
    async with log.worker():
        run = await log.enqueue(*makes(way, "pay ann", "mail eve"))
        await questions(run)
        await until(lambda: "mail eve" in shop.sent)
        await log.reject(run.id, "pay:ann", by="ann", reason="no")
        answer.set()
        record = await reached(run, "failed")
    assert {effect.key: str(effect.state) for effect in record.effects} == {"mail:eve": "completed"}
    assert requests() == {"mail eve": 1}


@effect(key="asks", approval="Pay?")
async def asks_beside() -> str:
    return "paid"


@effect(key="note")
async def notes_meanwhile() -> str:
    return "noted"


@durable_task
async def goes_on_beside_a_question() -> list[str]:
    asking = asyncio.create_task(asks_beside())
    await asyncio.sleep(0)  # The call has begun, and has not yet read its answer from the store.
    return [await notes_meanwhile(), await asking]


async def test_an_approved_call_does_not_stop_the_body_beside_it(log: EffectLog) -> None:
    keyed = goes_on_beside_a_question.with_options(idempotency_key="k")
    with pytest.raises(RunHeld) as held:
        await log.run(keyed)
    await log.approve(held.value.run_id, "asks", by="ann")
    assert await log.run(keyed) == ["noted", "paid"]
    assert len((await (await log.get_run(held.value.run_id)).record()).attempts) == 2
