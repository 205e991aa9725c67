"""Danger: a retry takes a second way, succeeds without a request, or only replays errors for a day."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import batched
from typing import Any

import anyio
import pytest
from support.on_each_store import asked, log, reached, store
from support.providers import answer, current, fail_over, providers, question_of, send, send_async, task

from effectlog import EffectLog, Retry, RunFailed, RunHeld, blocking, current_attempt, durable_task, effect
from effectlog._core.effects.determinism import resends

__all__ = ["log", "providers", "store"]
pytestmark = pytest.mark.usefixtures("providers")

PATIENT = replace(Retry.patient(), delay=0)


def is_first() -> bool:
    return current_attempt().number == 1


@effect(key="other:{name}", not_applied=ConnectionRefusedError)
def other(name: str) -> str:
    return current.request(name)


@effect(key="keyed:{name}", in_doubt="resend", not_applied=ConnectionRefusedError)
def resent_with_key(name: str) -> str:
    return current.request(name)


def pay(second: Callable[[str], str] = other) -> str:
    try:
        return send("a")
    except ConnectionRefusedError:
        return second("b")


# --- The task's own error -----------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", [None, "hold", "fail"])
@pytest.mark.parametrize("second", [send, other, resent_with_key], ids=["same", "other", "resend with a key"])
async def test_the_tasks_own_error_after_a_fail_over_pays_only_b(
    log: EffectLog, second: Any, mode: Any
) -> None:
    current.down("a")
    assert await log.run(task(lambda: (pay(second), is_first() and 1 / 0)[0], on_divergence=mode)) == "b"
    assert current.requests == {"a": 1, "b": 1}


async def test_an_own_error_in_the_handler_does_not_ask_for_a_resend(log: EffectLog) -> None:
    current.down("a")
    assert await log.run(task(lambda: pay(lambda name: (other(name), is_first() and 1 / 0)[0]))) == "b"
    assert current.requests == {"a": 1, "b": 1}


async def test_a_fallback_with_a_key_is_not_harmless_for_its_resend_policy(log: EffectLog) -> None:
    def pays() -> None:
        try:
            send("a")
        except ConnectionRefusedError:
            resent_with_key("b")
            raise

    current.down("a")
    assert (await question_of(log, task(pays))).missed == "effect 'keyed:b'"
    assert current.requests == {"a": 1, "b": 1}


async def test_all_providers_raised_as_a_group_are_not_resent_while_a_later_one_is_in_doubt(
    log: EffectLog,
) -> None:
    def pays() -> str:
        errors = []
        for provider in "ab":
            try:
                return send(provider)
            except Exception as error:
                errors.append(error)
        raise ExceptionGroup("no provider", errors)

    current.down("a")
    current.errors["b"] = [TimeoutError(), TimeoutError()]
    assert (await log.run(task(pays)), current.requests) == ("b", {"a": 1, "b": 3})


@pytest.mark.parametrize("library", ["asyncio", "anyio"])
async def test_a_task_groups_group_asks_for_no_resend(log: EffectLog, library: str) -> None:
    async def branch() -> None:
        try:
            await send_async("a")
        except ConnectionRefusedError as error:
            refusal = error
        else:
            return
        await send_async("b")
        raise refusal

    async def pays() -> None:
        async with asyncio.TaskGroup() if library == "asyncio" else anyio.create_task_group() as group:
            group.create_task(branch()) if library == "asyncio" else group.start_soon(branch)

    current.down("a")
    assert (await question_of(log, task(pays))).effect_key == "send:a"
    assert current.requests == {"a": 1, "b": 1}


async def test_a_rejected_resend_that_the_task_raises_fails_a_patient_run_at_once(log: EffectLog) -> None:
    def sells() -> None:
        try:
            send("ship")
        except ConnectionRefusedError:
            other("refund")
            raise

    current.down("ship")
    await answer(log, "reject", await question_of(log, sell := task(sells, PATIENT, key="order")))
    with pytest.raises(RunFailed, match="ship is down"):
        await log.run(sell)
    assert (current.requests, len((await log.list_runs())[0].attempts)) == ({"ship": 1, "refund": 1}, 3)


# --- Concurrent work ----------------------------------------------------------------------------------------


async def test_a_fail_over_through_threads_is_not_resent_for_its_siblings_error(log: EffectLog) -> None:
    async def order(number: str, first_is_paid: asyncio.Event) -> None:
        if number == "2" and not is_first():  # Or its request could overtake the replay of "b1".
            await first_is_paid.wait()
        with suppress(ConnectionRefusedError):
            await asyncio.to_thread(send, f"a{number}")
            return
        # A thread that ends at once can overtake the news of its error. limits.md has that open fault.
        await asyncio.sleep(0)
        if number == "2":  # Its error ends the attempt. If "b1" hadn't begun by then, "a1" could be sent.
            await first_is_paid.wait()
        await asyncio.to_thread(send, f"b{number}")
        first_is_paid.set()

    async def both() -> None:
        first_is_paid = asyncio.Event()
        await asyncio.gather(order("1", first_is_paid), order("2", first_is_paid))

    current.down("a1", "a2", "b2")
    await log.run(task(both))
    assert (current.requests["a1"], len(current.applied)) == (1, 2)


@pytest.mark.parametrize("in_handler", [False, True])
async def test_a_refund_after_a_nested_gather_holds_the_resend(log: EffectLog, in_handler: bool) -> None:
    async def by_helper(name: str) -> None:
        await send_async(name)

    async def order() -> None:
        try:
            (error,) = await asyncio.gather(by_helper("ship"), return_exceptions=not in_handler)
        except ConnectionRefusedError:
            await asyncio.gather(by_helper("refund"))
            raise
        if error:
            await send_async("refund")
            raise error

    async def orders() -> None:
        await asyncio.gather(order())

    current.down("ship")
    assert (await question_of(log, task(orders))).effect_key == "send:ship"
    assert current.applied == ["refund"]


async def test_a_sibling_that_fails_after_the_refund_has_begun_is_not_resent(log: EffectLog) -> None:
    begun, refunded = asyncio.Event(), asyncio.Event()

    @effect(key="ship", not_applied=ConnectionRefusedError)
    async def ship() -> None:
        begun.set()
        await refunded.wait()
        current.request("ship")

    async def save() -> None:
        await begun.wait()
        _ = is_first() and 1 / 0

    async def sell() -> None:
        try:
            await asyncio.gather(save(), ship())
        except ZeroDivisionError:
            await send_async("refund")
            refunded.set()
            raise

    current.down("ship")
    assert (await question_of(log, task(sell))).missed == "effect 'send:refund'"
    assert current.applied == ["refund"]


async def test_concurrent_new_steps_that_skip_the_same_steps_need_one_approval(log: EffectLog) -> None:
    async def send_unsent() -> None:
        for rows in batched([row for row in "abcdef" if row not in current.applied], 3, strict=True):
            await asyncio.gather(*map(send_async, rows))
            current.interrupt()

    await answer(log, "approve", await question_of(log, sends := task(send_unsent, key="rows")))
    await log.run(sends)
    assert current.requests == dict.fromkeys("abcdef", 1)


# --- A skipped step -----------------------------------------------------------------------------------------


async def test_a_step_that_both_ways_share_does_not_excuse_a_refund_in_a_handler(log: EffectLog) -> None:
    def sell() -> None:
        try:
            _ = is_first() and 1 / 0
        except ZeroDivisionError:
            other("refund")
            raise
        finally:
            send("audit")
        send("ship")

    assert (await question_of(log, task(sell))).missed == "effect 'other:refund'"
    assert current.applied == ["refund", "audit"]


async def test_a_new_sleep_on_another_way_excuses_nothing(log: EffectLog) -> None:
    def sell() -> None:
        if is_first():
            other("refund")
            raise LookupError
        blocking.sleep("packing", 1.1)
        send("ship")

    async with log.worker(tasks=[sells := task(sell)]):
        (question,) = await asked(await log.enqueue(sells))
    assert (question.effect_key, current.applied) == ("send:ship", ["refund"])


async def test_concurrent_work_excuses_no_earlier_step(log: EffectLog) -> None:
    async def branch() -> None:
        await send_async("label")
        await send_async("ship")

    async def sell() -> None:
        if is_first():
            await send_async("refund")
        await asyncio.gather(branch())

    current.down("label")
    assert (await question_of(log, task(sell))).effect_key == "send:ship"
    assert current.applied == ["refund", "label"]


# --- A return -----------------------------------------------------------------------------------------------


@effect(key="give back")
def give_back() -> None:
    current.request("refund")


@effect(key="charge", undo=give_back)
def charge() -> None:
    current.request("charge")


@durable_task(name="resends.mail", key="{name}", retry="caller")
def mail_by_task(name: str) -> None:
    send(name)


@pytest.mark.parametrize("mode", ["hold", "fail"])
@pytest.mark.parametrize(
    ("mail", "error"),
    [(send, ConnectionRefusedError), (send, TimeoutError), (mail_by_task, ConnectionRefusedError)],
    ids=["unsent", "in doubt", "an inner task"],
)
async def test_an_early_return_fails_without_an_undo_and_mended_code_finishes_it(
    log: EffectLog, mail: Any, error: Any, mode: str
) -> None:
    guard = [True]

    def sell() -> None:
        if guard and "charge" in current.applied:
            return
        charge()
        mail("receipt")

    current.errors["receipt"] = [error()]
    sells = task(sell, PATIENT, key="order", on_failure="undo", on_divergence=mode)
    if mode == "hold":
        await answer(log, "reject", question := await question_of(log, sells))
        assert "Remove the early return, then retry the run" in question.text
    with pytest.raises(RunFailed, match="Remove the early return, then retry the run") as failed:
        await log.run(sells)
    guard.clear()
    await (await log.get_run(failed.value.run_id)).retry()
    await log.run(sells)
    assert current.requests == {"charge": 1, "receipt": 2}


@pytest.mark.parametrize("mail", [send, mail_by_task], ids=["effects", "inner tasks"])
@pytest.mark.parametrize("counts", [False, True], ids=["its first error", "a count"])
async def test_an_early_return_does_not_drop_the_items_that_a_loop_has_raised(
    log: EffectLog, counts: bool, mail: Any
) -> None:
    def sell() -> None:
        if "charge" in current.applied:
            return
        charge()
        errors = []
        for name in "abc":
            try:
                mail(name)
            except ConnectionRefusedError as error:
                errors.append(error)
        raise LookupError(len(errors)) if counts else errors[0]

    current.down("a", "b")
    question = await question_of(log, task(sell, PATIENT))
    assert (question.effect_key, question.missed.count("a'"), question.missed.count("b'")) == (
        "run:return",
        1,
        1,
    )


async def test_an_early_return_after_a_fail_over_is_not_held(log: EffectLog) -> None:
    current.down("a")
    await log.run(task(lambda: is_first() and (pay(), 1 / 0)))
    assert current.requests == {"a": 1, "b": 1}


async def test_a_rejected_return_of_a_called_task_does_not_undo_its_caller(log: EffectLog) -> None:
    guard = [True]
    inner = task(lambda: None if guard and not is_first() else send("mail"), key="hotel")
    trip = task(lambda: (charge(), inner())[1], key="trip", on_failure="undo")
    current.down("mail")
    await answer(log, "reject", question := await question_of(log, trip))
    with pytest.raises(RunFailed) as failed:
        await log.run(trip)
    guard.clear()
    for run_id in (question.run_id, failed.value.run_id):
        await (await log.get_run(run_id)).retry()
    assert (await log.run(trip), current.applied) == ("mail", ["charge", "mail"])


async def test_a_return_that_skips_only_finished_effects_is_not_held(log: EffectLog) -> None:
    await log.run(task(lambda: is_first() and (send("charge"), 1 / 0)))
    assert current.requests == {"charge": 1}


async def test_a_return_that_skips_a_fallback_in_doubt_is_held(log: EffectLog) -> None:
    def pays() -> str:
        errors = []
        for provider in "ab":
            try:
                return send(provider)
            except TimeoutError as error:
                errors.append(error)
        raise ExceptionGroup("no provider", errors)

    current.errors |= {"a": [TimeoutError()], "b": [TimeoutError()]}
    assert "In doubt, so perhaps applied: effect 'send:b'" in (await question_of(log, task(pays))).text


# --- An outage of something else ----------------------------------------------------------------------------


def until_attempt(number: int, first: Callable[[], str]) -> Callable[[], str]:
    def sell() -> str:
        paid = first()
        if current_attempt().number < number:
            raise ConnectionError("the database is away")
        return paid

    return sell


@pytest.mark.parametrize("first", [pay, lambda: fail_over("a", "b")], ids=["another effect", "the same"])
async def test_under_fail_a_long_outage_beside_a_replayed_error_does_not_fail_the_run(
    log: EffectLog, first: Any
) -> None:
    current.down("a")
    assert await log.run(task(until_attempt(30, first), PATIENT, on_divergence="fail")) == "b"
    assert current.requests == {"a": 1, "b": 1}


@pytest.mark.parametrize(
    ("first", "asks_in"), [(pay, 11), (lambda: fail_over("a", "b"), 2)], ids=["late", "at once"]
)
async def test_a_run_that_is_held_in_an_outage_finishes_without_an_answer(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch, first: Any, asks_in: int
) -> None:
    monkeypatch.setattr(resends, "_FIRST_PAUSE", 0.05)
    current.down("a")
    async with log.worker(tasks=[sells := task(until_attempt(asks_in + 2, first), PATIENT)]):
        record = await reached(await log.enqueue(sells), "succeeded")
    assert [one.outcome for one in record.attempts] == ["error"] * (asks_in - 1) + [
        "held",
        "held",
        "succeeded",
    ]
    assert (record.result, len(record.questions), current.requests) == ("b", 1, {"a": 1, "b": 1})


async def test_a_rejection_keeps_the_errors_replayed_and_asks_no_more(log: EffectLog) -> None:
    current.down("a")
    sells = task(until_attempt(20, lambda: fail_over("a", "b")), PATIENT, key="order")
    await answer(log, "reject", await question_of(log, sells))
    assert (await log.run(sells), current.requests) == ("b", {"a": 1, "b": 1})


async def test_a_bug_after_a_fail_over_fails_the_run_and_starts_its_undo(log: EffectLog) -> None:
    current.down("a")
    with pytest.raises(RunFailed, match="ZeroDivisionError"):
        await log.run(task(lambda: (charge(), pay(), 1 / 0), on_failure="undo"))
    assert current.applied == ["charge", "b", "refund"]


async def test_a_doubt_that_its_policy_holds_comes_before_any_question(log: EffectLog) -> None:
    wire = effect(key="{name}", name=uuid.uuid4().hex, in_doubt="hold")(lambda name: current.request(name))  # noqa: PLW0108

    def pay_all() -> None:
        for name in "ab":
            with suppress(Exception):
                wire(name)
        raise LookupError("1 failed")

    current.errors["a"] = [TimeoutError()]
    with pytest.raises(RunHeld, match="is in doubt"):
        await log.run(task(pay_all))
    assert (await log.list_questions(), current.requests) == ([], {"a": 1, "b": 1})
