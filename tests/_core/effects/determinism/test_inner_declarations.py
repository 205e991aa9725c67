"""Danger: the garbage collector frees an effect that a task has declared, and so changes a retry."""

from __future__ import annotations

import gc
import uuid
from collections import deque
from typing import Any

import pytest
from support.on_each_store import log, store
from support.providers import Providers, current, providers, send, task

from effectlog import EffectLog, EffectLogWarning, RunFailed, RunHeld, effect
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

    return task(pay, "caller", key="order", on_divergence="hold")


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


async def test_a_collected_fallback_holds_the_retry_although_a_live_alert_has_its_name(
    log: EffectLog, providers: Providers, name: str
) -> None:
    _alert = declared(name, after_doubt=True)
    await fail_and_collect(log, pays := holding(name, False), name, left=1)
    with pytest.raises(RunHeld):
        await log.run(pays)
    assert providers.applied == ["notify"]


async def test_a_retry_that_skips_a_collected_effect_warns_before_its_request(
    log: EffectLog, providers: Providers, name: str
) -> None:
    def pay() -> None:
        if not providers.requests:
            declared(name, after_doubt=False)()
            send("a")
        send("b")

    await fail_and_collect(log, pays := task(pay, "caller", key="order"), name)
    with pytest.warns(EffectLogWarning, match=r"\[(another-way|not-called)\]") as seen:
        await log.run(pays)
    assert "[another-way]" in str(seen[0].message)


async def test_a_process_that_has_never_declared_the_alert_holds_the_retry(
    log: EffectLog, providers: Providers, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fail_and_collect(log, pays := holding(name, True), name)
    monkeypatch.setattr(registry, "_declared_in_tasks", deque())
    with pytest.raises(RunHeld):
        await log.run(pays)
    assert providers.applied == ["notify"]


@pytest.mark.gate_runs("sqlite")
async def test_only_the_latest_thousand_names_outlive_their_effects(log: EffectLog, name: str) -> None:
    def declare_many() -> None:
        for number in [*range(1001), 1000]:
            declared(f"{name} {number}", after_doubt=True)

    await log.run(task(declare_many))
    gc.collect()
    assert [registry.is_alert(f"{name} {number}") for number in (0, 1, 1000)] == [None, True, True]


def test_an_effect_that_was_declared_outside_a_task_is_forgotten_once_it_is_replaced(name: str) -> None:
    declared(name, after_doubt=False)
    _alert = declared(name, after_doubt=True)
    gc.collect()
    assert registry.is_alert(name)
