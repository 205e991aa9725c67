"""The shapes that limits.md lists: each still ends wrong, and its cure there keeps it on one way."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.providers import current, providers, send, task

from effectlog import EffectLog, RunHeld, current_attempt, effect
from effectlog.destinations import IDEMPOTENT

__all__ = ["providers"]


def own_error() -> None:
    if current_attempt().number == 1:
        raise LookupError("not saved")


@effect(key="refund")
def refund() -> None:
    current.request("refund")


@effect(key="charge", undo=refund)
def charge() -> None:
    current.request("charge")


@effect(key="unlock", destination=IDEMPOTENT)
def unlock() -> None:
    current.request("unlock")


def group_after_a_fallback(*, cured: bool) -> None:
    try:
        send("a")
    except ConnectionRefusedError as error:
        errors = [error]
        if cured:
            send("b")
    else:
        return
    if not cured:
        send("b")
    raise ExceptionGroup("unsent", errors)


def two_lost_answers(*, cured: bool) -> None:
    current.errors.setdefault("c", [TimeoutError()])
    current.errors.setdefault("d", [TimeoutError()])
    errors, caught = [], ConnectionRefusedError if cured else TimeoutError
    for provider in "cd":
        try:
            send(provider)
        except caught as error:
            errors.append(error)
        else:
            return
    raise ExceptionGroup("no provider", errors)


def fallback_in_another_job(*, cured: bool) -> None:
    def both() -> None:
        try:
            send("a")
        except ConnectionRefusedError:
            send("b")
            raise

    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(current_attempt().bind(both if cured else lambda: send("a")))
        if first.exception() and not cured:
            pool.submit(current_attempt().bind(send), "b").result()
        first.result()


def refund_before_a_shared_step(*, cured: bool) -> None:
    charge()
    if current_attempt().number == 1 and not cured:
        refund()
    send("audit")
    own_error()
    send("ship")


def release_in_finally(*, cured: bool) -> None:
    try:
        send("a")
    finally:
        if not cured:
            unlock()


def refund_before_a_silent_retry(*, cured: bool) -> None:
    charge()
    try:
        own_error()
    except LookupError:
        if not cured:
            refund()
        raise


def guard_and_kill(*, cured: bool) -> None:
    if cured or "charge" not in current.applied:
        charge()
        current.interrupt()
        send("mail")


SHAPES = {
    group_after_a_fallback: ("b a", "b"),
    two_lost_answers: ("c", "c"),
    fallback_in_another_job: ("b a", "b"),
    refund_before_a_shared_step: ("charge refund audit ship", "charge audit ship"),
    release_in_finally: ("unlock a", "a"),
    refund_before_a_silent_retry: ("charge refund", "charge"),
    guard_and_kill: ("charge", "charge mail"),
}
"""What is applied without and with the cure."""


@allows("caught-doubt")
@pytest.mark.usefixtures("providers")
@pytest.mark.parametrize("cured", [False, True])
@pytest.mark.parametrize("shape", SHAPES, ids=lambda shape: shape.__name__)
async def test_a_listed_shape_ends_as_the_page_says(log: EffectLog, shape: Any, cured: bool) -> None:
    current.down("a")
    with suppress(RunHeld):
        await log.run(task(lambda: shape(cured=cured), on_failure="undo"))
    assert " ".join(current.applied) == SHAPES[shape][cured]
    assert current.requests["d"] == (shape is two_lost_answers and not cured)
