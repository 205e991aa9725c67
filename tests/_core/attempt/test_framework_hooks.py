"""A framework's hooks surround an attempt's own threads, and derived keys are the same in every attempt."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from effectlog import EffectLog, Retry, current_attempt, durable_task, effect
from effectlog._core.context import derived_key, hooks

SEEN: list[object] = []


@pytest.fixture(autouse=True)
def _hooked(monkeypatch: pytest.MonkeyPatch) -> None:
    @contextmanager
    def around() -> Iterator[None]:
        SEEN.append(("enter", threading.get_ident()))
        try:
            yield
        finally:
            SEEN.append(("leave", threading.get_ident()))

    SEEN.clear()
    monkeypatch.setattr(hooks, "around_thread", [around])
    monkeypatch.setattr(hooks, "around_async_attempt", [around])


@durable_task
def bound_on_own_thread() -> int:
    return current_attempt().bind(threading.get_ident)()


def test_a_bound_call_on_the_thread_of_the_body_does_not_leave_the_hooks(effect_log: EffectLog) -> None:
    thread = effect_log.sync.run(bound_on_own_thread)
    assert SEEN == [("enter", thread), ("leave", thread)]  # noqa: SIM300 - the list is the actual value


@effect(key="slow", ignore="started")
async def slow(started: asyncio.Event) -> None:
    started.set()
    await asyncio.sleep(0.05)  # Outlives the body.
    SEEN.append(("request", 0))


@durable_task
async def leaves_a_request() -> None:
    call = asyncio.ensure_future(slow(started := asyncio.Event()))
    await started.wait()
    call.cancel()


@pytest.mark.filterwarnings("ignore::effectlog.EffectLogWarning")
def test_the_hooks_of_an_async_attempt_outlast_its_requests(effect_log: EffectLog) -> None:
    effect_log.sync.run(leaves_a_request)
    assert [step for step, _ in SEEN] == ["enter", "request", "leave"]


@effect(key="inner")
def inner() -> str:
    return derived_key("same")


@durable_task(retry=Retry(delay=0))
def derive() -> list[str]:
    if first := current_attempt().number == 1:
        derived_key("skipped later")
    SEEN.append(keys := [inner(), derived_key("same"), derived_key("same")])
    if first:
        raise ValueError("once")
    return keys


def test_derived_keys_survive_a_replay_and_differ_between_calls(effect_log: EffectLog) -> None:
    keys = effect_log.sync.run(derive)
    assert len(set(keys)) == 3
    assert SEEN.count(keys) == 2
