"""Danger: what a person approved is not what goes: another amount, another release's call, a second payment.

The first three are what users of other systems report: a retry that pays twice, an approval that is matched
by position, and a resume after a crash that refunds once more.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest
from support.callers import transaction
from support.polling import eventually

from effectlog import (
    ActionRefused,
    Applied,
    Destination,
    EffectFailed,
    EffectLog,
    EffectRejected,
    NotInDoubt,
    QuestionRecord,
    Retry,
    Run,
    RunFailed,
    RunRecord,
    durable_task,
    effect,
)
from effectlog._core.decorators.registry import _tasks
from effectlog.store.from_url import resolve_store
from effectlog.testing.crash_points import Boundary, stopping

Asked = Callable[..., Awaitable[list[QuestionRecord]]]
Reached = Callable[..., Awaitable[RunRecord]]

sent: list[Any] = []


@pytest.fixture(autouse=True)
def _nothing_sent() -> Iterator[None]:
    sent.clear()
    yield
    _forget()


def _forget() -> None:
    """As in a process that never had the other release of the code."""
    _tasks.specs.pop("pays", None)
    _tasks._known.pop("pays", None)


# --- what others report ------------------------------------------------------------------------


@effect(key="refund:{order}", approval="Refund {cents} cents of {order}?")
async def refund(order: str, cents: int) -> str:
    sent.append((order, cents))
    return f"refunded {order}"


@durable_task(name="refunds, then fails", retry=Retry(max_attempts=3, delay=0.0))
async def refunds_then_fails(order: str) -> str:
    await refund(order, 1999)
    raise ConnectionError("the mail server is down")


async def test_a_retry_after_the_approval_refunds_no_second_time(log: EffectLog, asked: Asked) -> None:
    async with log.worker(tasks=[refunds_then_fails]):
        run = await log.enqueue(refunds_then_fails, "A")
        await asked(run)
        await asyncio.gather(
            *(log.approve(run.id, "refund:A", by="ann") for _ in range(5))
        )  # A double click.
        for _ in range(2):
            with pytest.raises(RunFailed, match="mail server"):
                await run.result(20)
            await run.retry()
    record = await run.record()
    assert (sent, len(record.questions)) == ([("A", 1999)], 1)


order_of_calls = ["A", "B"]


@durable_task(name="refunds by turns", retry=Retry(max_attempts=1))
async def refunds_by_turns() -> list[str]:
    done = []
    for order in order_of_calls:
        with contextlib.suppress(EffectRejected):
            done.append(await refund(order, 10 if order == "A" else 99_999))
    return done


async def test_an_approval_is_for_its_payment_whatever_comes_first(
    log: EffectLog, asked: Asked, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with log.worker(tasks=[refunds_by_turns]):
        run = await log.enqueue(refunds_by_turns)
        (first,) = await asked(run)
        assert first.text == 'Refund "10" cents of "A"?'
        monkeypatch.setitem(globals(), "order_of_calls", ["B", "A"])
        await log.approve(run.id, "refund:A", by="ann")

        async def questions_about_b():
            return [q for q in await asked(run) if q.effect_key == "refund:B"]

        found = await eventually(questions_about_b, timeout=20)
        assert (found[0].text, sent) == ('Refund "99999" cents of "B"?', [])
        await log.reject(run.id, "refund:B", by="ann")
        await eventually(run.record, lambda record: record.state.ended, timeout=20)
        assert (await run.result(), sent) == (["refunded A"], [("A", 10)])


# The third is tests/_core/effects/doubt/test_kills.py: its crashes are tried with an approval, too.


# --- another release ---------------------------------------------------------------------------


def release(*, cents: int = 2000, currency: bool = False, name: str = "bank.pay", **options: Any) -> Any:
    """A task as one release of the code has it."""
    _forget()

    async def pay(cents: int) -> str:
        sent.append(cents)
        return "paid"

    async def pay_in(cents: int, currency: str = "USD") -> str:
        sent.append((cents, currency))
        return "paid"

    declared = effect(key="pay", name=name, **options)(pay_in if currency else pay)

    async def pays() -> str:
        return await declared(cents)

    return durable_task(name="pays", retry=Retry(max_attempts=1))(pays)


ASKS = {"approval": "Pay {cents} cents?"}
BANK = Destination("bank", account="live")
DEPLOYED: dict[str, tuple[dict[str, Any], str | None]] = {
    "the same": (ASKS, None),
    "another text": ({"approval": "Really pay {cents}?"}, None),
    "no approval any more": ({}, None),
    "none for such an amount": (ASKS | {"approval_if": lambda **_: False}, None),
    "another amount": (ASKS | {"cents": 9999}, "cents"),
    "another amount without an approval": ({"cents": 9999}, "cents"),
    "one more parameter": (ASKS | {"currency": True}, "currency"),
    "another function": (ASKS | {"name": "bank.refund"}, "effect"),
    "another account": (ASKS | {"destination": BANK}, "destination"),
}


@pytest.mark.parametrize("deployed", DEPLOYED)
async def test_another_release_sends_what_was_approved_or_nothing(
    log: EffectLog, asked: Asked, deployed: str
) -> None:
    options, differs = DEPLOYED[deployed]
    task = release(**ASKS)
    async with log.worker(tasks=[task]):
        run = await log.enqueue(task)
        await asked(run)
    task = release(**options)
    await log.approve(run.id, "pay", by="ann")
    async with log.worker(tasks=[task]):
        if differs is None:
            assert (await run.result(20), sent) == ("paid", [2000])
            return
        with pytest.raises(
            RunFailed, match=f"not what a person was asked about: {differs} differs"
        ) as failed:
            await run.result(20)
        assert (failed.value.type_name, sent) == ("effectlog.EffectConflict", [])
        await run.retry()  # Then it is asked about as it is now.
        assert [question.number for question in await asked(run)] == [2]
    assert sent == []


async def test_a_release_that_asks_nobody_any_more_still_asks_where_somebody_was(
    log: EffectLog, asked: Asked
) -> None:
    task = release(**ASKS)
    async with log.worker(tasks=[task]):
        run = await log.enqueue(task)
        await asked(run)
        await run.cancel()
    task = release()
    await run.retry()
    async with log.worker(tasks=[task]):
        (question,) = await asked(run)
        assert (question.text, question.not_shown, sent) == ('Call "bank.pay"?', ("cents",), [])


# --- the last moment ---------------------------------------------------------------------------

basket: list[str] = []


@effect(key="order", approval="Order {goods}?")
async def order_goods(goods: list[str]) -> str:
    sent.append(list(goods))
    return "ordered"


@durable_task(name="orders", retry=Retry(max_attempts=1))
async def orders() -> str:
    return await order_goods(basket)


async def test_a_list_that_changes_right_before_the_call_is_not_sent(store: str, asked: Asked) -> None:
    basket[:] = ["a pen"]

    async def change() -> None:
        basket.append("a yacht")

    slow: Any = stopping(resolve_store(store), Boundary("after", "started", "order"), change)
    async with EffectLog(slow, check_store=False) as log, log.worker(tasks=[orders]):
        run = await log.enqueue(orders)
        await asked(run)
        await log.approve(run.id, "order", by="ann")
        with pytest.raises(RunFailed, match="goods differs"):
            await run.result(20)
        (recorded,) = (await run.record()).effects
    assert (sent, recorded.requests, recorded.in_doubt) == ([], 0, False)


@effect(key="pay if", approval="Pay?", approval_if=lambda cents: {}[cents])
async def pay_if(cents: int) -> None:
    sent.append(cents)


@effect(key="pay if said", approval="Pay?", approval_if=lambda cents: None)  # type: ignore[arg-type,return-value]
async def pay_if_said(cents: int) -> None:
    sent.append(cents)


@durable_task(name="pays if", retry=Retry(max_attempts=1))
async def pays_if(said: bool) -> None:
    await (pay_if_said if said else pay_if)(7)


@pytest.mark.parametrize(("said", "why"), [(False, "KeyError: 7"), (True, "approval_if= returned None")])
async def test_a_condition_that_fails_or_forgets_to_answer_sends_nothing(
    log: EffectLog, said: bool, why: str
) -> None:
    with pytest.raises(RunFailed, match=why):
        await log.run(pays_if, said)
    assert sent == []


# --- beside others -----------------------------------------------------------------------------

going = asyncio.Event()


@effect(key="mail")
async def mail() -> str:
    sent.append("mail")
    going.set()
    await asyncio.sleep(0.2)
    return "mailed"


async def _refund_meanwhile() -> str:
    await going.wait()
    return await refund("A", 1)


@durable_task(name="mails and refunds", retry=Retry(max_attempts=1))
async def mails_and_refunds() -> list[str]:
    return await asyncio.gather(mail(), _refund_meanwhile())


async def test_a_request_under_way_is_recorded_when_a_question_ends_its_attempt(
    log: EffectLog, asked: Asked
) -> None:
    async with log.worker(tasks=[mails_and_refunds]):
        run = await log.enqueue(mails_and_refunds)
        await asked(run)
        assert [(effect.key, effect.state) for effect in (await run.record()).effects] == [
            ("mail", "completed")
        ]
        await log.approve(run.id, "refund:A", by="ann")
        assert await run.result(20) == ["mailed", "refunded A"]
    assert sent == ["mail", ("A", 1)]


# --- who answers -------------------------------------------------------------------------------


@durable_task(name="refunds one", retry=Retry(max_attempts=3, delay=0.0))
async def refunds_one(order: str) -> str:
    try:
        return await refund(order, 1)
    except EffectFailed:
        return await refund(f"{order} by another way", 1)  # A person's no is no declined card.


async def test_an_answer_in_a_transaction_lives_and_dies_with_it(
    store: str, log: EffectLog, asked: Asked
) -> None:
    async with log.worker(tasks=[refunds_one]):
        runs = [await log.enqueue(refunds_one, order) for order in ("A", "B")]
        for run in runs:
            await asked(run)
        for commit in (False, True):
            async with transaction(store, commit=commit) as connection:
                await log.within(connection).approve(runs[0].id, "refund:A", by="ann")
                await log.within(connection).reject(runs[1].id, "refund:B", by="ann", reason="no")
            if not commit:
                assert len(await log.list_questions()) == 2
        assert await _outcome(runs[0]) == "refunded A"
        with pytest.raises(RunFailed, match="rejected by ann: no"):
            await _outcome(runs[1])
        assert len((await runs[1].record()).attempts) == 2, "a no is tried again"
    assert sent == [("A", 1)]


async def _outcome(run: Run[Any]) -> Any:
    await eventually(run.record, lambda record: record.state.ended, timeout=20)
    return await run.result()


@effect(key="doubtful", approval="Pay?", in_doubt="hold")
async def doubtful() -> None:
    sent.append("doubtful")
    raise ConnectionError("no answer")


@durable_task(name="pays doubtfully")
async def pays_doubtfully() -> None:
    await doubtful()


async def test_an_approval_answers_no_doubt_and_a_decision_no_question(
    log: EffectLog, asked: Asked, reached: Reached
) -> None:

    async with log.worker(tasks=[pays_doubtfully]):
        run = await log.enqueue(pays_doubtfully)
        await asked(run)
        with pytest.raises(NotInDoubt, match="has to be approved, and nothing was sent"):
            await log.resolve(run.id, "doubtful", Applied(None), by="ann")
        await log.approve(run.id, "doubtful", by="ann")
        await eventually(log.list_doubts, timeout=20)
        await reached(run, "held")
        with pytest.raises(ActionRefused):
            await log.approve(run.id, "doubtful", by="bob")
        assert (await reached(run, "held")).effects[0].in_doubt
    assert sent == ["doubtful"]
