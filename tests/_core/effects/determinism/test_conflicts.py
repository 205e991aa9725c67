"""Danger: a task takes a conflict for a failed charge and pays elsewhere, although it has charged."""

from __future__ import annotations

import asyncio
import gc
import uuid
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from support.on_each_store import log, store
from support.providers import Providers, alert, current, providers, send, task

from effectlog import (
    EffectConflict,
    EffectLog,
    IdempotencyConflict,
    RunFailed,
    RunHeld,
    current_attempt,
    current_log,
    durable_task,
    effect,
    fact,
)

__all__ = ["log", "providers", "store"]


def amount() -> int:
    return 100 if current_attempt().number == 1 else 120


@effect(key="charge")
def charge(cents: int) -> None:
    current.request("charge")


@durable_task(name="conflicts.bill", key="bill")
def bill(cents: int) -> None:
    charge(cents)


@durable_task(name="conflicts.bill_card", key="bill", ignore="card")
def bill_card(cents: int, card: str) -> None:
    charge(cents)


@durable_task(name="conflicts.on_order", on="conflicts.ordered")
def on_order(cents: int) -> None:
    charge(cents)


def move(**options: Any) -> None:
    """Call the effect under another name in each attempt, which can't find the earlier one declared."""
    effect(key="charge", name=uuid.uuid4().hex, **options)(lambda: current.request("charge"))()
    gc.collect()


PAYMENTS: dict[str, Callable[[], object]] = {
    "another amount": lambda: charge(amount()),
    "a moved function": move,
    "an inner task": lambda: bill(amount()),
    "an inner task with ignore=": lambda: bill_card(amount(), "visa"),
    "an enqueue": lambda: current_log().sync.enqueue(bill, amount()),
    "an event": lambda: current_log().sync.emit("conflicts.ordered", amount(), idempotency_key="bill"),
}
EACH_PAYMENT = pytest.mark.parametrize("payment", PAYMENTS)


def checkout(payment: str, retry: Any = None, **options: Any) -> Any:
    def pays(card: str = "visa") -> None:
        try:
            PAYMENTS[payment]()
        except EffectConflict, IdempotencyConflict:
            send("wallet")
        current.interrupt()

    return task(pays, retry, key="order", **options)


@EACH_PAYMENT
async def test_a_person_can_reject_the_fallback(log: EffectLog, providers: Providers, payment: str) -> None:
    pays = checkout(payment)
    with pytest.raises(RunHeld):
        await log.run(pays)
    (question,) = await log.list_questions()
    assert question.effect_key == "send:wallet"
    await log.reject(question.run_id, question.effect_key, by="Ada")
    with pytest.raises(RunFailed, match="EffectRejected"):
        await log.run(pays)
    assert "wallet" not in providers.requests


@EACH_PAYMENT
async def test_under_ignore_the_call_fails_before_the_fallback(
    log: EffectLog, providers: Providers, payment: str
) -> None:
    with pytest.raises(RunFailed, match="EffectConflict"):
        await log.run(checkout(payment, ignore="card"))
    assert "wallet" not in providers.requests


@pytest.mark.parametrize("pay", [charge, bill], ids=["of its effect", "of its inner task"])
async def test_a_fallback_for_an_inner_task_that_has_failed_over_a_conflict_is_not_sent(
    log: EffectLog, providers: Providers, pay: Any
) -> None:
    prices = [100]

    def pay_by_card() -> None:
        pay(prices[-1])
        prices.append(120)
        current.interrupt("inner")

    inner = task(pay_by_card, "caller", key="card")

    def pays() -> None:
        if current_attempt().number == 1:
            current_log().sync.enqueue(inner)
            current.interrupt()
        try:
            inner()
        except EffectConflict, IdempotencyConflict:
            send("wallet")

    with pytest.raises(RunFailed, match="Conflict"):
        await log.run(task(pays, key="order"))
    assert providers.applied == ["charge"]


async def test_an_inner_tasks_conflict_that_the_task_has_acted_on_is_replayed_like_any_error(
    log: EffectLog, providers: Providers
) -> None:
    inner = task(lambda: (charge(100), charge(120)), "caller", key="card")

    def sells() -> None:
        with suppress(EffectConflict):
            inner()
        send("notice")
        current.interrupt()
        send("ship")

    await log.run(task(sells))
    assert providers.applied == ["charge", "notice", "ship"]


async def test_a_fact_keeps_an_argument_from_conflicting_in_a_later_attempt(
    log: EffectLog, providers: Providers
) -> None:
    def sells() -> None:
        with suppress(IdempotencyConflict):
            current_log().sync.enqueue(bill, fact("amount", amount))
        current.interrupt()
        send("ship")

    await log.run(task(sells))
    assert providers.applied == ["ship"]


async def test_a_caught_conflict_does_not_hold_the_return(log: EffectLog, providers: Providers) -> None:
    def sells() -> None:
        with suppress(EffectConflict):
            charge(amount())
        current.interrupt()

    await log.run(task(sells, on_failure="undo"))
    assert providers.applied == ["charge"]


async def test_an_alert_about_a_conflict_needs_no_person(log: EffectLog, providers: Providers) -> None:
    def sells() -> None:
        try:
            charge(amount())
        except EffectConflict:
            alert()
        current.interrupt()

    await log.run(task(sells))
    assert providers.applied == ["charge", "alert"]


async def test_a_moved_alert_is_no_missed_step(log: EffectLog, providers: Providers) -> None:
    def sells() -> None:
        with suppress(EffectConflict):
            move(after_doubt=True)
        current.interrupt()
        send("ship")

    await log.run(task(sells))
    assert providers.applied == ["charge", "ship"]


@pytest.mark.parametrize(
    ("pay", "later"),
    [(charge, (120, 100)), (bill, (120, 100)), (bill, (100, 120))],
    ids=["before an effect", "before an inner task", "after an inner task"],
)
async def test_a_conflict_beside_a_call_that_fits_leaves_the_step_reached(
    log: EffectLog, providers: Providers, pay: Any, later: tuple[int, int]
) -> None:
    def sells() -> None:
        for cents in (100,) if current_attempt().number == 1 else later:
            with suppress(EffectConflict, IdempotencyConflict):
                pay(cents)
        current.interrupt()
        send("ship")

    await log.run(task(sells))
    assert providers.applied == ["charge", "ship"]


async def test_of_two_concurrent_calls_the_one_that_fits_reaches_the_step(
    log: EffectLog, providers: Providers
) -> None:
    async def sells() -> None:
        amounts = (100,) if current_attempt().number == 1 else (120, 100)
        await asyncio.gather(*(log.enqueue(bill, cents) for cents in amounts), return_exceptions=True)
        current.interrupt()
        send("ship")

    await log.run(task(sells))
    assert providers.applied == ["ship"]


async def test_a_conflict_with_another_callers_run_is_no_missed_step(
    log: EffectLog, providers: Providers
) -> None:
    def sells() -> None:
        with suppress(IdempotencyConflict):
            bill(120)
        current.interrupt()
        send("refund")

    await log.run(bill, 100)
    await log.run(task(sells))
    assert providers.applied == ["charge", "refund"]
