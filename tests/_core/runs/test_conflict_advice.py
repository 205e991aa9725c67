"""Danger: a conflict advises ``ignore=`` for another operation, which then is never sent."""

from __future__ import annotations

import pytest
from support.executing import executed
from support.own_log import log
from support.providers import Providers, providers, send_async, task

from effectlog import EffectLog, IdempotencyConflict

__all__ = ["log", "providers"]


async def bill(month: str, customer: str) -> str:
    return await send_async(customer)


async def test_a_call_is_advised_another_key_first_and_then_sends(
    log: EffectLog, providers: Providers
) -> None:
    bills = task(bill, "caller", key="{month}")
    await bills("May", "ann")
    with pytest.raises(
        IdempotencyConflict, match=r"another key: task\.once\(KEY, \.\.\.\)\. Only if .*ignore="
    ):
        await bills("May", "bob")
    assert await bills.once("May:bob", "May", "bob") == "bob"
    assert providers.applied == ["ann", "bob"]


async def test_ignoring_does_what_the_conflict_says(log: EffectLog, providers: Providers) -> None:
    before = task(bill, "caller", key="{month}")
    await before("May", "ann")
    with pytest.raises(IdempotencyConflict, match=r'\["customer"\].*sends nothing and gets the first result'):
        await before("May", "bob")
    after = task(bill, "caller", key="{month}", ignore=["customer"], aliases=before.spec.name)
    assert [await after("June", "ann"), await after("June", "bob")] == ["ann", "ann"]
    assert providers.applied == ["ann", "ann"]


async def test_an_enqueue_is_advised_only_another_key(log: EffectLog, providers: Providers) -> None:
    bills = task(bill, key="{month}")
    await executed(log, bills, "May", "ann")
    with pytest.raises(
        IdempotencyConflict, match=r"If this is another operation, .* give it another key\.?$"
    ):
        await log.enqueue(bills, "May", "bob")
    await log.run(bills.with_options(idempotency_key="May:bob"), "May", "bob")
    assert providers.applied == ["ann", "bob"]
