"""Danger: the garbage collector frees an effect that a task has declared, and so changes a retry."""

from __future__ import annotations

import gc
import uuid
from typing import Any

import pytest
from support.on_each_store import log, store
from support.providers import Providers, current, providers, send, task

from effectlog import EffectLog, RunFailed, RunHeld, effect
from effectlog._core.decorators import registry

__all__ = ["log", "providers", "store"]


@pytest.fixture
def name() -> str:
    return uuid.uuid4().hex


def notify() -> None:
    current.request("notify")


def declared(name: str, *, after_doubt: bool) -> Any:
    return effect(key="notify", name=name, after_doubt=after_doubt)(notify)


async def fail_and_collect(log: EffectLog, pays: Any, name: str, *, left: int = 0) -> None:
    """Let the first call fail, and have the collector free the effects that it has declared."""
    current.down("a")
    with pytest.raises(RunFailed):
        await log.run(pays)
    gc.collect()
    assert len(registry._all_named(name)) == left


def holding(name: str, *kinds: bool) -> Any:
    """Return a task that declares these effects, and calls the first one after an error."""

    def pay() -> None:
        effects = [declared(name, after_doubt=after_doubt) for after_doubt in kinds]
        try:
            send("a")
        except ConnectionRefusedError:
            effects[0]()
            raise

    return task(pay, "caller", key="order")


async def test_a_collected_alert_does_not_hold_the_retry(
    log: EffectLog, providers: Providers, name: str
) -> None:
    await fail_and_collect(log, pays := holding(name, True), name)
    await log.run(pays)
    assert providers.applied == ["notify", "a"]


async def test_a_collected_fallback_holds_the_retry_although_a_later_alert_has_its_name(
    log: EffectLog, providers: Providers, name: str
) -> None:
    await fail_and_collect(log, pays := holding(name, False, True), name)
    with pytest.raises(RunHeld):
        await log.run(pays)
    assert providers.applied == ["notify"]


async def test_an_alert_of_another_run_does_not_excuse_a_fallback_with_its_name_and_key(
    log: EffectLog, providers: Providers, name: str
) -> None:
    await fail_and_collect(log, alerts := holding(name, True), name)
    await fail_and_collect(log, pays := holding(name, False), name)
    await log.run(alerts)
    gc.collect()
    with pytest.raises(RunHeld):
        await log.run(pays)
    assert providers.applied == ["notify", "notify", "a"]


async def test_an_alert_does_not_hold_the_retry_although_a_live_fallback_has_its_name(
    log: EffectLog, providers: Providers, name: str
) -> None:
    _fallback = declared(name, after_doubt=False)
    await fail_and_collect(log, pays := holding(name, True), name, left=1)
    await log.run(pays)
    assert providers.applied == ["notify", "a"]
