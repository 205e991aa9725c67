"""Danger: the rule that keeps a retry on its way is so strict that an ordinary job ends badly."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any

import pytest
import tenacity
from support.allowed_warnings import allows
from support.on_each_store import log, reached, store
from support.providers import alert, answer, current, providers, question_of, send, send_async, task

from effectlog import (
    Applied,
    EffectLog,
    NotApplied,
    Retry,
    RunFailed,
    RunHeld,
    blocking,
    current_attempt,
    durable_task,
    effect,
)
from effectlog.destinations import IDEMPOTENT

__all__ = ["log", "providers", "store"]
pytestmark = pytest.mark.usefixtures("providers")

PATIENT = replace(Retry.patient(), delay=0)


class ServerError(Exception):
    status_code = 500


class Declined(Exception):
    pass


def always(name: str, error: type[Exception]) -> None:
    current.errors[name] = [error() for _ in range(1000)]


@effect(key="refund")
def refund() -> None:
    current.request("refund")


@effect(key="charge", undo=refund)
def charge() -> None:
    current.request("charge")


@effect(key="mail:{to}", not_applied=ConnectionRefusedError)
def mail(to: str) -> None:
    current.request(f"mail {to}")


@allows("caught-doubt")
@pytest.mark.parametrize("options", [{}, {"on_failure": "undo"}], ids=["plain", "with undo"])
async def test_an_order_ships_although_its_tracking_keeps_timing_out(log: EffectLog, options: Any) -> None:
    def sell() -> None:
        charge()
        with suppress(Exception):
            send("track")
        send("ship")

    always("track", TimeoutError)
    current.down("ship")
    await log.run(task(sell, **options))
    assert current.applied == ["charge", "ship"]
    assert (current.requests["ship"], current.requests["refund"]) == (2, 0)


@allows("caught-doubt")
@pytest.mark.parametrize("raises", [False, True], ids=["logs", "raises a group"])
async def test_one_lasting_500_does_not_keep_the_other_invoices_unpaid(log: EffectLog, raises: bool) -> None:
    def pay_all() -> None:
        errors = []
        for invoice in "abcd":
            try:
                send(invoice)
            except Exception as error:
                errors.append(error)
        if errors and raises:
            raise ExceptionGroup("unpaid", errors)

    always("b", ServerError)
    with pytest.raises(RunFailed) if raises else nullcontext():
        await log.run(task(pay_all))
    assert current.requests == {"a": 1, "b": 3 if raises else 1, "c": 1, "d": 1}


@allows("not-asked")
@pytest.mark.parametrize("refused", [False, True], ids=["sent", "a reminder is refused"])
@pytest.mark.parametrize("inside", [False, True], ids=["alone", "as an inner task"])
async def test_a_loop_of_reminders_returns_once_the_invoice_is_paid(
    log: EffectLog, inside: bool, refused: bool
) -> None:
    def remind() -> str:
        for number in range(5):
            if current.requests["mail 0"] and current_attempt().number > 1:  # Paid during the sleep.
                return "paid"
            with suppress(ConnectionRefusedError):
                mail(str(number))
            blocking.sleep(f"week {number}", 1.1)
        return "unpaid"

    current.down(*["mail 0"] * refused)
    reminds = task(remind, key="invoice")
    outer = task(lambda: reminds()) if inside else reminds  # noqa: PLW0108 - a body, and no second decorator
    async with log.worker(tasks={outer, reminds}):
        assert await (await log.enqueue(outer)).result(30) == "paid"
    assert current.requests == {"mail 0": 1}


@pytest.mark.parametrize("error", [ConnectionRefusedError, TimeoutError])
@pytest.mark.parametrize("how", ["sync", "async", "to_thread"])
async def test_a_nightly_job_over_unsent_rows_needs_no_approval(log: EffectLog, how: str, error: Any) -> None:
    def unsent() -> list[str]:
        return [row for row in "abcd" if row not in current.applied]

    async def send_all() -> None:
        for row in unsent():
            await (send_async(row) if how == "async" else asyncio.to_thread(send, row))

    current.errors["c"] = [error()]
    await log.run(task((lambda: [send(row) for row in unsent()]) if how == "sync" else send_all))
    assert current.requests == {"a": 1, "b": 1, "c": 2, "d": 1}


@pytest.mark.parametrize("later", ["effect", "sleep"])
async def test_a_deploy_that_removes_an_effect_needs_no_approval(log: EffectLog, later: str) -> None:
    def follow_up() -> None:
        if current_attempt().number == 1:  # The old release.
            send("survey")
        if later == "effect":
            send("invoice")
            current.interrupt()
        else:
            blocking.sleep("week", 1.1)
        send("reminder")

    async with log.worker(tasks=[follows := task(follow_up)]):
        await (await log.enqueue(follows)).result(30)
    assert (current.requests["survey"], current.applied[-1]) == (1, "reminder")


@effect(key="notify", in_doubt="resend")
def notify() -> None:
    current.requests["notify"] += 1


@pytest.mark.parametrize("tell", [alert, notify, lambda: mail("ops")], ids=["alert", "harmless", "a mail"])
async def test_a_refusal_that_is_reported_and_raised_does_not_become_permanent(
    log: EffectLog, tell: Any
) -> None:
    def pay() -> None:
        try:
            send("a")
        except Exception:
            tell()
            raise

    current.down("a", "a", "a")
    pays = task(pay, PATIENT, key="order")
    if tell not in (alert, notify):
        await answer(log, "approve", await question_of(log, pays))  # One approval outlasts the outage.
    await log.run(pays)
    assert (current.requests["a"], current.requests.total()) == (4, 5)


@pytest.mark.parametrize("replaced", [False, True], ids=["refused", "after a fail-over"])
async def test_an_alert_in_each_attempt_buys_no_further_attempt(log: EffectLog, replaced: bool) -> None:
    @effect(key="page:{number}", after_doubt=True)
    def page(number: int) -> None:
        current.request("page")

    def pay() -> None:
        try:
            if replaced:
                with suppress(ConnectionRefusedError):
                    send("a")
                mail("instead")
                raise LookupError("a bug")
            send("a")
        finally:
            page(current_attempt().number)

    always("a", ConnectionRefusedError)
    with pytest.raises(RunFailed):
        await log.run(task(pay))
    assert (current.requests["page"], current.requests["a"]) == (3, 1 if replaced else 3)


@effect(key="unlock", destination=IDEMPOTENT)
def unlock() -> None:
    current.request("unlock")


@pytest.mark.parametrize("lasts", [False, True], ids=["once", "lasting"])
@pytest.mark.parametrize("release", [unlock, lambda: send("unlock")], ids=["harmless", "undeclared"])
async def test_an_unlock_in_finally_is_sent_after_a_500(log: EffectLog, release: Any, lasts: bool) -> None:
    def update() -> None:
        try:
            send("a")
        finally:
            release()

    current.errors["a"] = [ServerError() for _ in range(3 if lasts else 1)]
    updates = task(update, key="order")
    if lasts and release is not unlock:  # The run can still finish, so it is held and not failed.
        with pytest.raises(RunHeld) as held:
            await log.run(updates)
        await log.resolve(held.value.run_id, "send:a", Applied("a"), by="Ada")
    with pytest.raises(RunFailed) if lasts and release is unlock else nullcontext():
        await log.run(updates)
    assert current.requests == {"a": 3 if lasts else 2, "unlock": 1}


@allows("key-reused")
@pytest.mark.parametrize("error", [ConnectionRefusedError, TimeoutError])
async def test_tenacity_around_two_effects_retries_the_second(log: EffectLog, error: Any) -> None:
    @tenacity.retry(stop=tenacity.stop_after_attempt(2), reraise=True)
    def both() -> None:
        send("first")
        send("second")

    current.errors["second"] = [error() for _ in range(3)]
    await log.run(task(lambda: both()))  # noqa: PLW0108 - the decorator is inside the task
    assert current.requests == {"first": 1, "second": 4}


@allows("caught-doubt")
@pytest.mark.parametrize("policy", [None, "hold"])
async def test_an_undeclared_decline_is_mailed_to_the_customer_once(log: EffectLog, policy: Any) -> None:
    bare_charge = effect(key="charge", name=f"everyday.{policy}", in_doubt=policy)(
        lambda: current.request("charge")
    )

    def sell() -> str:
        try:
            bare_charge()
        except Declined:
            mail("customer")
            current.interrupt()
            return "declined"
        return "sold"

    always("charge", Declined)
    sells = task(sell, key="order")
    if policy == "hold":
        with pytest.raises(RunHeld) as held:
            await log.run(sells)
        await log.resolve(held.value.run_id, "charge", NotApplied(), by="Ada")
    assert (await log.run(sells), current.requests) == ("declined", {"charge": 1, "mail customer": 1})


@allows("caught-doubt")
async def test_a_mail_replaces_an_sms_that_cannot_connect(log: EffectLog) -> None:
    sms = effect(key="sms", name="everyday.sms")(lambda: current.request("sms"))

    def tell() -> None:
        try:
            sms()
        except OSError:
            mail("customer")
        current.interrupt()

    current.down("sms")
    await log.run(task(tell))
    assert current.requests == {"sms": 1, "mail customer": 1}


async def test_a_patient_loop_that_raises_a_count_asks_once_and_finishes(log: EffectLog) -> None:
    def pay_all() -> None:
        failed = 0
        for seller in range(50):
            try:
                send(str(seller))
            except Exception:
                failed += 1
        if failed:
            raise RuntimeError(f"{failed} failed")

    current.down("7", "7", "7", "31")
    async with log.worker(tasks=[pays := task(pay_all, PATIENT)]):
        run = await log.enqueue(pays)
        record = await reached(run, "held")
        assert (len(record.attempts), current.requests.total()) == (2, 50)
        await answer(log, "approve", *record.questions)
        await run.result(30)
    assert (len(current.applied), current.requests["7"], current.requests["31"]) == (50, 4, 2)


# --- Concurrent items ---------------------------------------------------------------------------------------


def item(name: str) -> None:
    send(name)
    mail(name)


def in_a_pool(workers: int) -> Any:
    def send_all() -> None:
        with ThreadPoolExecutor(workers) as pool:
            sent = [pool.submit(current_attempt().bind(item), name) for name in "abcdef"]
        for one in sent:
            one.result()

    return send_all


def gathered(*, grouped: bool) -> Any:
    async def send_all() -> None:
        few = asyncio.Semaphore(2)

        async def one(name: str) -> None:
            async with few:
                await asyncio.to_thread(item, name)

        outcomes = await asyncio.gather(*map(one, "abcdef"), return_exceptions=True)
        if errors := [error for error in outcomes if error is not None]:
            raise ExceptionGroup("unsent", errors) if grouped else errors[0]

    return send_all


@pytest.mark.parametrize("error", [ConnectionRefusedError, TimeoutError])
@pytest.mark.parametrize(
    "send_all",
    [in_a_pool(1), in_a_pool(3), gathered(grouped=False), gathered(grouped=True)],
    ids=["a pool of 1", "a pool of 3", "the first of gather", "a group of gather"],
)
async def test_concurrent_items_of_two_effects_finish_within_three_attempts(
    log: EffectLog, send_all: Any, error: Any
) -> None:
    current.errors |= {"a": [error(), error()], "c": [error()], "d": [error()]}
    await log.run(task(send_all))
    assert (len(set(current.applied)), current.requests.total()) == (12, 16)


@durable_task(name="everyday.item", key="{name}", retry="caller")
def item_task(name: str) -> None:
    item(name)


@pytest.mark.parametrize("retry", [PATIENT, "caller"], ids=["patient", "caller"])
async def test_a_group_of_failed_inner_tasks_restarts_them(log: EffectLog, retry: Any) -> None:
    def send_all() -> None:
        errors = []
        for name in "abc":
            try:
                item_task(name)
            except Exception as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("unsent", errors)

    current.down("a", "a", "mail b")
    sends = task(send_all, retry, key="batch")
    for _ in range(2 * (retry == "caller")):
        with pytest.raises(RunFailed):
            await log.run(sends)
    await log.run(sends)
    assert (len(set(current.applied)), current.requests.total()) == (6, 9)
