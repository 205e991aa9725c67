"""Danger: a payment goes without the answer of a person, or with others than that person saw."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
from support.hidden_keys import is_hidden
from support.polling import eventually

from effectlog import (
    ActionRefused,
    ConfigurationError,
    EffectLog,
    EffectRejected,
    QuestionRecord,
    Retry,
    RunFailed,
    RunHeld,
    RunNotFound,
    RunRecord,
    current_attempt,
    durable_task,
    effect,
)
from effectlog._core.context import place
from effectlog._core.runs.approvals import open_questions
from effectlog.log import current_log

Asked = Callable[..., Awaitable[list[QuestionRecord]]]
Reached = Callable[..., Awaitable[RunRecord]]

sent: list[Any] = []


@pytest.fixture(autouse=True)
def _nothing_sent() -> None:
    sent.clear()


@effect(
    key="payout:{invoice}",
    approval="Pay {cents} cents to {iban}?",
    approval_if=lambda cents, **_: cents > 1000,
)
async def pay(invoice: str, iban: str, cents: int) -> str:
    sent.append((invoice, iban, cents))
    return f"paid {invoice}"


@effect(key="refund:{invoice}", approval="Refund {invoice}?", approval_within=0.5)
def refund(invoice: str) -> str:
    sent.append(invoice)
    return "refunded"


@durable_task(name="pays out")
async def pays_out(invoice: str, cents: int) -> str:
    return await pay(invoice, "DE1", cents)


@durable_task(name="pays many")
async def pays_many(count: int) -> list[str]:
    return await asyncio.gather(*(pay(str(number), "DE1", 2000) for number in range(count)))


@durable_task(name="pays many in a task group")
async def pays_many_in_a_group(count: int) -> list[str]:
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(pay(str(number), "DE1", 2000)) for number in range(count)]
    return [task.result() for task in tasks]


together = threading.Barrier(10)


@effect(
    key="refund together:{invoice}",
    approval="Refund {invoice}?",
    # No thread asks before all are about to. A later attempt replays some calls, which would never come here.
    approval_if=lambda **_: current_attempt().number > 1 or together.wait(20) >= 0,
)
def refund_together(invoice: str) -> str:
    sent.append(invoice)
    return "refunded"


@durable_task(name="refunds many in threads")
def refunds_many(count: int) -> list[str]:
    refund_one = current_attempt().bind(refund_together)
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(refund_one, map(str, range(count))))


@durable_task(name="refunds", retry=Retry(max_attempts=1))
def refunds(invoice: str) -> str:
    try:
        return refund(invoice)
    except EffectRejected as no:
        return f"{no.by} {no.reason} {no.expired}"


async def test_a_payment_waits_for_its_answer_and_is_then_made_once(log: EffectLog, asked: Asked) -> None:
    async with log.worker():
        run = await log.enqueue(pays_out, "7", 2000)
        (question,) = await asked(run)
        assert question.text == 'Pay "2000" cents to "DE1"?'
        assert question.not_shown == ("invoice",)
        assert sent == []
        with pytest.raises(RunHeld, match="'payout:7' waits for an approval") as held:
            await run.result()
        assert held.value.effect_keys == ["payout:7"]
        assert is_hidden("payout:7", held.value)
        assert await log.approve(run.id, "payout:7", by="ann", question=question.id) == "pending"
        assert await run.result(20) == "paid 7"
    record = await run.record()
    assert sent == [("7", "DE1", 2000)]
    assert [attempt.outcome for attempt in record.attempts] == ["held", "succeeded"]
    assert [(q.answer, q.by, q.open) for q in record.questions] == [("approved", "ann", False)]


async def test_where_none_is_needed_nobody_is_asked(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(pays_out, "7", 1000)
        assert await run.result(20) == "paid 7"
    assert (await run.record()).questions == ()


@pytest.mark.parametrize(
    "task", [pays_many, pays_many_in_a_group, refunds_many], ids=["gather", "group", "threads"]
)
async def test_ten_payments_side_by_side_are_ten_questions_at_once(
    log: EffectLog, asked: Asked, task: Any
) -> None:
    async with log.worker():
        run = await log.enqueue(task, 10)
        questions = await asked(run, 10)
        assert len((await run.record()).attempts) == 1
        listed = [q.effect_key for q in await open_questions(log.run_service.engine) if q.run_id == run.id]
        assert sorted(listed) == sorted(question.effect_key for question in questions)
        await log.approve(run.id, questions[0].effect_key, by="ann")
        await eventually(run.record, lambda record: sent and record.state == "held")  # The rest go later.
        for question in questions[1:]:
            await log.approve(run.id, question.effect_key, by="ann")
        async with asyncio.timeout(30):
            while True:
                try:
                    results = await run.result(20)
                    break
                except RunHeld:
                    await asyncio.sleep(0.01)
    assert len(results) == len(set(sent)) == len(sent) == 10


async def test_a_no_is_told_by_whom_and_why_and_stands_after_a_retry(log: EffectLog, asked: Asked) -> None:
    async with log.worker():
        run = await log.enqueue(pays_out, "7", 2000)
        await asked(run)
        await log.reject(run.id, "payout:7", by="ann", reason="wrong IBAN")
        for _ in range(2):
            with pytest.raises(RunFailed, match="rejected by ann: wrong IBAN") as failed:
                await run.result(20)
            assert failed.value.type_name == "effectlog.EffectRejected"
            await run.retry()
    assert sent == []


async def test_silence_is_a_no_and_wakes_the_run(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(refunds, "7")
        record = await eventually(run.record, lambda record: record.state.ended, timeout=30, interval=0.05)
        with pytest.raises(ActionRefused, match="expired"):
            await log.approve(run.id, "refund:7", by="ann")
    (question,) = record.questions
    assert record.result == "None None True"
    assert [attempt.outcome for attempt in record.attempts] == ["held", "succeeded"]
    assert question.expires_at is not None
    assert question.answered_at >= question.expires_at == question.asked_at + timedelta(seconds=0.5)
    assert (question.answer, question.by, sent) == ("expired", None, [])


async def test_an_answer_is_given_once_and_only_to_what_is_asked(log: EffectLog, asked: Asked) -> None:
    async with log.worker():
        run = await log.enqueue(pays_out, "7", 2000)
        (question,) = await asked(run)
    with pytest.raises(ActionRefused, match="nothing is asked"):
        await log.approve(run.id, "payout:8", by="ann")
    with pytest.raises(ActionRefused, match=f"newest question, which is {question.id}"):
        await log.approve(run.id, "payout:7", by="ann", question="another")
    with pytest.raises(RunNotFound):
        await log.approve("none", "payout:7", by="ann")
    for by in ("", "  ", None):
        with pytest.raises(ConfigurationError, match="who answers"):
            await log.approve(run.id, "payout:7", by=by)  # type: ignore[arg-type]
    await log.approve(run.id, "payout:7", by="ann")
    assert await log.approve(run.id, "payout:7", by="ann") == "pending"
    with pytest.raises(ActionRefused, match=r"approved by ann at .* the first answer stands"):
        await log.reject(run.id, "payout:7", by="bob", reason="no")


@durable_task(name="approves itself", retry=Retry(max_attempts=1))
async def approves_itself(action: str) -> None:
    log, me = current_log(), place.get()
    if action == "approve":
        await log.approve(me.run_id, "payout:7", by="me")  # type: ignore[union-attr]
    elif action == "reject":
        await log.reject(me.run_id, "payout:7", by="me", reason="no")  # type: ignore[union-attr]
    else:
        await log.resolve(me.run_id, "payout:7", None, by="me")  # type: ignore[union-attr,arg-type]


@pytest.mark.parametrize("action", ["approve", "reject", "resolve"])
async def test_a_run_decides_nothing_itself(log: EffectLog, action: str) -> None:
    with pytest.raises(RunFailed, match=rf"log\.{action}\(\.\.\.\) was called inside an attempt"):
        await log.run(approves_itself, action)


async def test_the_same_by_code_without_a_loop(store: str, log: EffectLog, asked: Asked) -> None:
    async with log.worker():
        first, second = [await log.enqueue(pays_out, str(number), 2000) for number in range(2)]
        await asked(first)
        await asked(second)

        def answer() -> None:
            with EffectLog(store) as other:
                other.sync.approve(first.id, "payout:0", by="ann")
                other.sync.reject(second.id, "payout:1", by="ann", reason="no")

        await asyncio.to_thread(answer)
        assert await first.result(20) == "paid 0"
        with pytest.raises(RunFailed, match="rejected by ann"):
            await second.result(20)


async def test_it_is_never_called_as_a_plain_function() -> None:
    with pytest.raises(ConfigurationError, match="outside any attempt"):
        await pay("7", "DE1", 1)
    with pytest.raises(ConfigurationError, match="outside any attempt"):
        refund("7")
    assert refund.__wrapped__("7") == "refunded"  # type: ignore[attr-defined]


@effect(key="outer")
def outer() -> str:
    return refund("7")


@durable_task(name="hides it in another effect", retry=Retry(max_attempts=1))
def hides_it() -> str:
    return outer()


async def test_it_is_not_hidden_inside_another_effect(log: EffectLog) -> None:
    with pytest.raises((RunFailed, RunHeld), match="inside another effect"):
        await log.run(hides_it)
    assert sent == []


@effect(key="voucher:{invoice}")
async def send_voucher(invoice: str) -> str:
    sent.append(f"voucher for {invoice}")
    return "voucher"


@durable_task
async def impatient(invoice: str) -> str:
    try:
        # Over while the question is on its way to the store.
        async with asyncio.timeout(0 if current_attempt().number == 1 else None):
            return await pay(invoice, "DE12", 199_900)
    except TimeoutError:
        return await send_voucher(invoice)


async def test_a_timeout_around_an_open_question_runs_no_fallback(log: EffectLog, asked: Asked) -> None:
    run = await log.enqueue(impatient, "A")
    async with log.worker(tasks=[impatient]):
        (question,) = await asked(run)
        assert sent == []
        await log.approve(run.id, question.effect_key, by="ann")
        assert await run.result(30) == "paid A"
    assert sent == [("A", "DE12", 199_900)]


async def breaks() -> None:
    raise ValueError("a bug beside the payment")


@durable_task(retry=Retry(max_attempts=2, delay=0))
async def with_a_bug_beside_it(invoice: str) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(pay(invoice, "DE12", 199_900))
        group.create_task(breaks())


async def test_an_error_beside_an_approved_payment_fails_the_run_after_two_tries(
    log: EffectLog, asked: Asked
) -> None:
    run = await log.enqueue(with_a_bug_beside_it, "A")
    async with log.worker(tasks=[with_a_bug_beside_it]):
        (question,) = await asked(run)
        await log.approve(run.id, question.effect_key, by="ann")
        with pytest.raises(RunFailed, match="bug beside"):
            await run.result(30)
    assert [str(attempt.outcome) for attempt in (await run.record()).attempts] == ["held", "error", "error"]
