"""Danger: a ``(str, Enum)`` is formatted as its name but stored as its value, so a record is not found."""

from __future__ import annotations

import enum
import uuid
from contextlib import suppress
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.on_each_store import log, store
from support.providers import Providers, current, providers, send, task

from effectlog import (
    Destination,
    EffectConflict,
    EffectLog,
    NotApplied,
    RunFailed,
    current_attempt,
    current_log,
    durable_task,
    effect,
    operation_id,
    signal,
)

__all__ = ["log", "providers", "store"]

BANK = Destination("bank", on_repeat="replays", settle=0)


class Way(str, enum.Enum):  # noqa: UP042 - a StrEnum is formatted as its value, and this is not
    CARD = "card"
    WALLET = "wallet"


@effect(key=lambda way: way, not_applied=ConnectionRefusedError, final=PermissionError)
def pay(way: Way) -> None:
    current.request(way.value)


@durable_task(name="enum_keys.pay_by", key=lambda way: way, retry="caller")
def pay_by(way: Way) -> None:
    send(way.value)


# --- An effect's key ----------------------------------------------------------------------------------------


async def test_a_retry_keeps_the_fail_over(log: EffectLog, providers: Providers) -> None:
    def sell() -> None:
        try:
            pay(Way.CARD)
        except ConnectionRefusedError:
            pay(Way.WALLET)
        send("receipt")

    providers.down("card", "receipt")
    await log.run(task(sell))
    assert (providers.requests["card"], providers.applied) == (1, ["wallet", "receipt"])


async def test_the_retry_of_a_batch_needs_no_person(log: EffectLog, providers: Providers) -> None:
    def pay_all() -> None:
        errors = []
        for way in Way:
            try:
                pay(way)
            except ConnectionRefusedError as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("unsent", errors)

    providers.down("card")
    await log.run(task(pay_all))
    assert providers.applied == ["wallet", "card"]


def checkout(ids: list[str]) -> Any:
    @effect(key=lambda card: Way.CARD, name=uuid.uuid4().hex, destination=BANK)
    def charge(card: str) -> None:
        ids.append(operation_id())
        current.request(card)

    return task(lambda card: charge(card), "caller", key="order", ignore="card")  # noqa: PLW0108 - no sender


async def test_a_resend_under_ignore_keeps_its_operation_id(log: EffectLog, providers: Providers) -> None:
    providers.errors["visa"], pays = [TimeoutError()], checkout(ids := [])
    with pytest.raises(RunFailed):
        await log.run(pays, "visa")
    await log.run(pays, "visa")
    assert ids == [ids[0]] * 2


async def test_a_persons_guess_lets_no_other_card_pay(log: EffectLog, providers: Providers) -> None:
    providers.errors["visa"], pays = [TimeoutError()], checkout(ids := [])
    with pytest.raises(RunFailed):
        await log.run(pays, "visa")
    await log.resolve(operation_id=ids[0], answer=NotApplied(), by="Ada")
    with pytest.raises(RunFailed, match=EffectConflict.__name__):
        await log.run(pays, "amex")
    await log.run(pays, "visa")
    assert (ids, providers.applied) == ([ids[0]] * 2, ["visa"])


# --- A run key, and a signal's key --------------------------------------------------------------------------


@pytest.mark.parametrize(
    "start", [pay_by, lambda way: current_log().sync.enqueue(pay_by, way)], ids=["call", "enqueue"]
)
async def test_a_retry_reaches_its_child(log: EffectLog, providers: Providers, start: Any) -> None:
    def sell() -> None:
        start(Way.CARD)
        current.interrupt()
        send("receipt")

    await log.run(task(sell))
    assert providers.applied[-1] == "receipt"


@allows("not-asked")
async def test_a_retry_may_skip_a_child_that_has_applied_nothing(
    log: EffectLog, providers: Providers
) -> None:
    def sell() -> None:
        with suppress(PermissionError):
            pay_by(Way.CARD if current_attempt().number == 1 else Way.WALLET)
        current.interrupt()

    providers.errors["card"] = [PermissionError()]
    await log.run(task(sell))
    assert providers.applied == ["wallet"]


async def test_a_fallback_after_a_childs_doubt_is_not_sent(log: EffectLog, providers: Providers) -> None:
    def sell() -> None:
        try:
            pay_by(Way.CARD)
        except BrokenPipeError:
            pay_by(Way.WALLET)

    providers.errors["card"] = [TimeoutError(), BrokenPipeError()]
    with pytest.raises(RunFailed):
        await log.run(sells := task(sell, "caller", key="order"))
    with pytest.raises(RunFailed, match="BrokenPipeError"):
        await log.run(sells)
    assert (providers.requests, providers.applied) == ({"card": 2}, [])


async def test_erasing_its_caller_keeps_a_run_that_others_may_share(
    log: EffectLog, providers: Providers
) -> None:
    await log.run(sells := task(lambda: pay_by(Way.CARD), key="order"))
    with pytest.warns(UserWarning, match="other callers may share it"):
        await log.erase([(await log.find_run(sells, "order")).id])
    await log.run(pay_by, Way.CARD)
    assert providers.applied == ["card"]


async def test_a_retry_reaches_its_signal(log: EffectLog, providers: Providers) -> None:
    @signal(key=lambda: Way.WALLET)
    def topped_up() -> bool: ...

    def sell() -> None:
        if current_attempt().number > 1:
            topped_up()
        try:
            send("card")
        except ConnectionRefusedError as error:
            errors.append(error)
        current_log().sync.send(current_attempt().run_id, "wallet", True, by="Ada")
        topped_up()
        if current_attempt().number == 1:
            raise errors[0]

    errors = []
    providers.down("card")
    await log.run(task(sell))
    assert providers.applied == ["card"]
