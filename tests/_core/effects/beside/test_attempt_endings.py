"""Danger: an attempt ends in some other way while one of its calls waits for a person, and the run is done
without that call, stands still, or sends something again."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import anyio
import pytest
from support import side_by_side as shop
from support.allowed_warnings import allows
from support.polling import eventually
from support.side_by_side import (
    A_MOMENT,
    AGAIN,
    ON_A_LOOP,
    SOON,
    WAYS,
    keep_back,
    loses_answer,
    mail,
    makes,
    pay,
    questions,
    request,
    requests,
    until,
    wire,
)

from effectlog import (
    ActionRefused,
    Applied,
    EffectLog,
    EffectRejected,
    QuestionRecord,
    Retry,
    RunFailed,
    RunRecord,
    Unknown,
    current_attempt,
    current_log,
    durable_task,
    effect,
)

pytestmark = allows("caught-doubt")

Asked = Callable[..., Awaitable[list[QuestionRecord]]]
Reached = Callable[..., Awaitable[RunRecord]]


def states(record: RunRecord) -> dict[str, str]:
    return {one.key: str(one.state) for one in record.effects}


# --- it is stopped from outside ----------------------------------------------------------------


@pytest.mark.parametrize("way", WAYS)
async def test_the_next_worker_goes_on_after_a_drain(log: EffectLog, asked: Asked, way: str) -> None:
    answer = keep_back("mail ann")
    async with log.worker(drain=0.1):
        run = await log.enqueue(*makes(way, "mail ann", "pay bob"))
        await questions(run)
        await until(lambda: "mail ann" in shop.sent)
        asyncio.get_running_loop().call_later(0.1 + 2 * A_MOMENT, answer.set)
    assert states(await run.record()) == {"mail:ann": "completed"}
    async with log.worker():
        (question,) = await asked(run)
        assert question.number == 1
        await log.approve(run.id, "pay:bob", by="ann")
        assert await run.result(SOON) == ["mail ann", "pay bob"]
    assert requests() == {"mail ann": 1, "pay bob": 1}


@pytest.mark.parametrize("way", WAYS)
async def test_a_run_with_an_open_question_is_cancelled_and_refuses_approval(
    log: EffectLog, reached: Reached, way: str
) -> None:
    answer = keep_back("mail ann")
    async with log.worker():
        run = await log.enqueue(*makes(way, "mail ann", "pay bob"))
        await questions(run)
        await until(lambda: "mail ann" in shop.sent)
        await run.cancel()
        if way in ("to_thread", "pool"):  # A thread can't be interrupted.
            answer.set()
        await reached(run, "cancelled", timeout=SOON)
        with pytest.raises(ActionRefused, match="cancelled"):
            await log.approve(run.id, "pay:bob", by="ann")
    assert requests() == {"mail ann": 1}


@durable_task(name="takes its time beside a question", timeout=0.5, retry=Retry(max_attempts=1))
async def takes_its_time() -> str:
    async with asyncio.TaskGroup() as group:
        payment = group.create_task(pay("bob"))
        group.create_task(asyncio.sleep(60 if current_attempt().number == 1 else 0))
    return payment.result()


async def test_a_question_outlives_the_timeout_of_its_task(log: EffectLog, asked: Asked) -> None:
    async with log.worker():
        run = await log.enqueue(takes_its_time)
        await asked(run)
        await log.approve(run.id, "pay:bob", by="ann")
        assert await run.result(SOON) == "pay bob"
    assert requests() == {"pay bob": 1}


# --- its body ends by itself -------------------------------------------------------------------


@durable_task(name="does not wait for its payment", retry=AGAIN)
async def leaves_its_payment(first: str) -> str:
    payment = asyncio.ensure_future(pay("bob") if first == "question" else wire("bob"))
    await asyncio.wait([payment], timeout=0.3)
    if payment.done():
        payment.result()
    return "done"


@pytest.mark.parametrize("first", ["question", "doubt"])
async def test_a_body_that_returns_is_not_done_without_its_payment(
    log: EffectLog, reached: Reached, first: str
) -> None:
    if first == "doubt":
        loses_answer.add("wire bob")
    async with log.worker():
        run = await log.enqueue(leaves_its_payment, first)
        await reached(run, "held")
        if first == "question":
            await log.approve(run.id, "pay:bob", by="ann")
        else:
            await log.resolve(run.id, "wire:bob", Applied("found"), by="ann")
        assert await run.result(SOON) == "done"
    assert requests() == {"pay bob" if first == "question" else "wire bob": 1}


@durable_task(name="fails beside its payment", retry=Retry(max_attempts=3, delay=0.0, jitter=0.0))
async def fails_beside(way: str, first: str, times: int) -> str:
    payment = pay if first == "question" else wire
    return (await ON_A_LOOP[way]([partial(payment, "bob"), partial(_fails, first, times)]))[0]


async def _fails(first: str, times: int) -> None:
    run = await current_log().get_run(current_attempt().run_id)
    while not ((await run.record()).questions if first == "question" else shop.sent):
        await asyncio.sleep(0.01)
    await asyncio.sleep(A_MOMENT)
    if current_attempt().number <= times:
        raise ValueError("a mistake beside the payment")


@pytest.mark.parametrize("way", ON_A_LOOP)
async def test_an_error_beside_a_question_asks_nobody_twice(log: EffectLog, asked: Asked, way: str) -> None:
    async with log.worker():
        run = await log.enqueue(fails_beside, way, "question", 1)
        (question,) = await asked(run)
        assert question.number == 1
        await log.approve(run.id, "pay:bob", by="ann")
        assert await run.result(SOON) == "pay bob"
    assert requests() == {"pay bob": 1}


async def test_a_run_out_of_attempts_fails_despite_an_open_question(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "effectlog._core.attempt.concurrent_work.STALLED_AFTER", SOON
    )  # The mistake comes first.
    async with log.worker():
        run = await log.enqueue(fails_beside, "gather", "question", 99)
        with pytest.raises(RunFailed, match="a mistake beside the payment"):
            await run.result(SOON)
        with pytest.raises(ActionRefused):
            await log.approve(run.id, "pay:bob", by="ann")
    assert requests() == {}


@pytest.mark.parametrize("turns", range(4))
async def test_an_error_just_before_a_waiting_call_polls_fails_the_run(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch, turns: int
) -> None:
    monkeypatch.setattr("effectlog._core.attempt.concurrent_work.STALLED_AFTER", SOON)
    monkeypatch.setattr(
        "effectlog._core.attempt.suspended_calls.SuspendedCalls.is_time_to_look", lambda _: False
    )
    question_is_open = asyncio.Event()

    async def fails() -> None:
        await question_is_open.wait()
        for _ in range(turns):
            time.sleep(A_MOMENT)  # So that the payment's timer is due.
            await asyncio.sleep(0)
        raise ValueError("a mistake beside the payment")

    @durable_task(name=f"fails after {turns} turns", retry=Retry(max_attempts=1))
    async def fails_in_between() -> None:
        await asyncio.gather(pay("bob"), fails())

    async with log.worker():
        run = await log.enqueue(fails_in_between)
        await questions(run)
        question_is_open.set()
        with pytest.raises(RunFailed, match="a mistake beside the payment"):
            await run.result(SOON)


@pytest.mark.parametrize("way", ["pool", "task group"])
async def test_an_error_that_the_hold_hides_is_logged(
    log: EffectLog, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    """A pool and a task group wait for the payment, so the body raises only when the run is held."""
    monkeypatch.setattr("effectlog._core.attempt.concurrent_work.STALLED_AFTER", SOON)
    payment_waits = threading.Event()
    monkeypatch.setattr(
        "effectlog._core.attempt.suspended_calls.SuspendedCalls.is_time_to_look",
        lambda _: payment_waits.set(),
    )

    def fails() -> None:
        assert payment_waits.wait(SOON)
        raise ValueError("a mistake beside the payment")

    def in_a_pool() -> None:
        with ThreadPoolExecutor(2) as pool:
            first = pool.submit(current_attempt().bind(fails))
            pool.submit(current_attempt().bind(shop.pay_sync), "bob")
            first.result()

    async def in_a_task_group() -> None:
        await shop.in_a_task_group([partial(asyncio.to_thread, fails), partial(pay, "bob")])

    task = durable_task(name=f"fails in a {way}")(in_a_pool if way == "pool" else in_a_task_group)
    async with log.worker():
        run = await log.enqueue(task)
        await until(lambda: "waits for an approval, so run" in caplog.text)
    (line,) = (one for one in caplog.records if "a mistake beside the payment" in one.getMessage())
    assert (line.name, line.levelname, line.run_id) == ("effectlog", "WARNING", run.id)
    assert ((await run.record()).state, requests()) == ("held", {})


@pytest.mark.parametrize("wrapped", [False, True])
async def test_the_hold_itself_is_not_logged_as_an_error(
    log: EffectLog, caplog: pytest.LogCaptureFixture, wrapped: bool
) -> None:
    @durable_task(name=f"is held, wrapped: {wrapped}")
    async def is_held() -> None:
        try:
            await pay("bob")
        except BaseException as error:
            if wrapped:
                raise RuntimeError("a framework's own error") from error
            raise

    async with log.worker():
        await log.enqueue(is_held)
        await until(lambda: "waits for an approval, so run" in caplog.text)
    assert "Traceback" not in caplog.text


@pytest.mark.parametrize("way", ON_A_LOOP)
async def test_a_run_without_attempts_is_held_over_a_doubt(
    log: EffectLog, reached: Reached, way: str
) -> None:
    loses_answer.add("wire bob")
    async with log.worker():
        run = await log.enqueue(fails_beside, way, "doubt", 99)
        record = await reached(run, "held", "failed")
        assert (record.state, [one.in_doubt for one in record.effects]) == ("held", [True])
    assert requests() == {"wire bob": 1}


# --- a request that its caller has left --------------------------------------------------------


@durable_task(name="leaves a request", retry=AGAIN)
async def leaves_a_request() -> str:
    request = asyncio.ensure_future(mail("ann"))
    await until(lambda: "mail ann" in shop.sent)
    request.cancel()
    shop.sent.append("cancelled")
    with contextlib.suppress(asyncio.CancelledError):
        await request
    return "done"


async def test_a_cancelled_callers_request_is_recorded_before_the_run_ends(log: EffectLog) -> None:
    answer = keep_back("mail ann")
    async with log.worker():
        run = await log.enqueue(leaves_a_request)
        await until(lambda: "cancelled" in shop.sent)
        await asyncio.sleep(A_MOMENT)
        assert (await run.record()).state == "running"
        answer.set()
        assert await run.result(SOON) == "done"
        assert states(await run.record()) == {"mail:ann": "completed"}


async def test_an_attempt_ends_although_a_cancelled_callers_request_hangs(tmp_path: Path) -> None:
    keep_back("mail ann")
    async with EffectLog(tmp_path / "runs.db", lease=0.9) as log, log.worker():
        run = await log.enqueue(leaves_a_request)
        await until(lambda: "cancelled" in shop.sent)
        await eventually(run.record, lambda record: record.state != "running", timeout=SOON)
    assert requests()["mail ann"] == 1


async def by_timeout() -> str:
    async with asyncio.timeout(0.5):
        return await mail("ann")


async def by_wait_for() -> str:
    return await asyncio.wait_for(mail("ann"), 0.5)


async def by_anyio() -> str:
    with anyio.fail_after(0.5):
        return await mail("ann")


TIME_LIMITS = {function.__name__: function for function in (by_timeout, by_wait_for, by_anyio)}


@durable_task(name="is impatient beside its body", retry=AGAIN)
async def is_impatient_beside(limit: str) -> list[str]:
    async def late() -> str:
        try:
            return await TIME_LIMITS[limit]()
        except TimeoutError:
            shop.sent.append("the caller has left")
            return "late"

    return await asyncio.gather(late(), mail("eve"))


@pytest.mark.parametrize("limit", TIME_LIMITS)
async def test_a_timeout_in_a_branch_raises_at_once_and_the_request_completes(
    log: EffectLog, limit: str
) -> None:
    answer = keep_back("mail ann")
    async with log.worker():
        run = await log.enqueue(is_impatient_beside, limit)
        await until(lambda: "the caller has left" in shop.sent)
        answer.set()
        assert await run.result(SOON) == ["late", "mail eve"]
        assert states(await run.record()) == {"mail:ann": "completed", "mail:eve": "completed"}
    assert requests()["mail ann"] == 1


@durable_task(name="is impatient in its own strand", retry=AGAIN)
async def is_impatient_itself() -> str:
    try:
        async with asyncio.timeout(0.1):
            return await mail("ann")
    except TimeoutError:
        return "took too long"


async def test_a_timeout_in_the_task_body_itself_interrupts_the_request(log: EffectLog) -> None:
    keep_back("mail ann")
    async with log.worker():
        assert await (await log.enqueue(is_impatient_itself)).result(SOON) == "took too long"


@durable_task(name="cancels what has not begun", retry=AGAIN)
async def cancels_at_once() -> str:
    request = asyncio.ensure_future(mail("ann"))
    await asyncio.sleep(0)
    request.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await request
    return "done"


async def test_a_call_cancelled_before_its_request_starts_sends_nothing(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(cancels_at_once)
        assert await run.result(SOON) == "done"
        await asyncio.sleep(A_MOMENT)
    assert requests() == {}


# --- what it waits for comes by itself ---------------------------------------------------------


@effect(key="refund", approval="Refund?", approval_within=1.0)
async def refund() -> str:
    return await request("refund it")


async def refund_or_not() -> str:
    try:
        return await refund()
    except EffectRejected:
        return await mail("late")


@durable_task(name="refunds beside a payment", retry=AGAIN)
async def refunds_beside() -> list[str]:
    return await asyncio.gather(pay("bob"), refund_or_not())


async def test_a_question_that_expires_wakes_a_run_that_is_held_for_another(
    log: EffectLog, asked: Asked
) -> None:
    async with log.worker():
        run = await log.enqueue(refunds_beside)
        await until(lambda: shop.sent)
        (question,) = await asked(run, 1)
        assert question.effect_key == "pay:bob"
        assert len((await run.record()).questions) == 2
        await log.approve(run.id, "pay:bob", by="ann")
        assert await run.result(SOON) == ["pay bob", "mail late"]
    assert requests() == {"mail late": 1, "pay bob": 1}


found: list[str] = []


def find(to: str) -> Applied | Unknown:
    return Applied(found[0]) if found else Unknown(retry_after=1.2)


@effect(key="transfer:{to}", in_doubt=find, lookup_budget=3600)
async def transfer(to: str) -> str:
    return await request(f"transfer {to}")


@durable_task(name="transfers beside a payment", retry=AGAIN)
async def transfers_beside() -> list[str]:
    return await asyncio.gather(pay("bob"), transfer("eve"))


@effect(key="slow transfer:{to}", in_doubt=lambda to: Unknown(retry_after=3600), lookup_budget=7200)
async def transfer_slowly(to: str) -> str:
    return await request(f"transfer {to}")


@durable_task(name="looks two up", retry=AGAIN)
async def looks_two_up() -> list[str]:
    return await asyncio.gather(transfer_slowly("ann"), transfer("bob"))


async def test_the_look_up_that_is_due_first_is_not_late(log: EffectLog) -> None:
    found.clear()
    loses_answer.update(("transfer ann", "transfer bob"))
    async with log.worker():
        run = await log.enqueue(looks_two_up)
        parked = await eventually(run.record, lambda record: record.waiting is not None, timeout=SOON)
        waits = parked.waiting
        assert waits.key == "transfer:bob"
        assert waits.until is not None
        assert (waits.until - waits.since).total_seconds() < 600
        await run.cancel()


async def test_a_look_up_goes_on_while_a_question_is_open(log: EffectLog) -> None:
    found.clear()
    loses_answer.add("transfer eve")
    async with log.worker():
        run = await log.enqueue(transfers_beside)
        await questions(run)
        await until(lambda: "transfer eve" in shop.sent)
        await asyncio.sleep(A_MOMENT)
        found.append("found")
        await eventually(
            run.record, lambda record: states(record) == {"transfer:eve": "completed"}, timeout=SOON
        )
        await questions(run)
        await log.approve(run.id, "pay:bob", by="ann")
        assert await run.result(SOON) == ["pay bob", "found"]
    assert requests() == {"transfer eve": 1, "pay bob": 1}
