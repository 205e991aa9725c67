"""Danger: the crash matrix is silent about an attempt that takes another way, or fails a harmless one."""

from __future__ import annotations

import asyncio
import uuid
from typing import Any

import pytest
from support.providers import Providers, current, providers, send, send_async, task

from effectlog import current_log, durable_task, effect, fact, operation_id
from effectlog.testing import CrashReport, crash_matrix

__all__ = ["providers"]
pytestmark = pytest.mark.usefixtures("providers")


def matrix(tested: Any, **errors: list[Exception]) -> CrashReport:
    """In each round, the named providers first raise these errors."""

    def setup(_: str) -> None:
        vars(current).update(vars(Providers({name: [*raised] for name, raised in errors.items()})))

    return crash_matrix(tested, setup=setup)


# --- Fallbacks ----------------------------------------------------------------------------------------------


@effect(key="send:{name}", final=ConnectionRefusedError)
def send_final(name: str) -> str:
    return current.request(name)


@effect(key="send:{name}")
def send_undeclared(name: str) -> str:
    return current.request(name)


@durable_task(key="{name}", retry="caller")
def send_by_task(name: str) -> str:
    return send(name)


def falls_back(first: Any) -> Any:
    def pay() -> None:
        try:
            first("a")
        except ConnectionRefusedError:
            send("b")

    return task(pay)


@pytest.mark.gate_runs("not_applied")
@pytest.mark.parametrize("first", [send, send_final, send_by_task], ids=["not_applied", "final", "a task"])
def test_an_order_may_wait_for_the_provider_that_refuses_its_resend(first: Any) -> None:
    report = matrix(falls_back(first), a=[ConnectionRefusedError() for _ in range(20)])
    assert report.ok, str(report)
    cut_off = next(one for one in report.results if one.fault.startswith("crash before completed send:a"))
    assert (cut_off.state, "send:b" in cut_off.effects) == ("failed", False)


@pytest.mark.parametrize("refusals", [0, 1])
def test_a_fallback_after_a_final_refusal_passes(refusals: int) -> None:
    report = matrix(falls_back(send_final), a=[ConnectionRefusedError()] * refusals)
    assert (report.problems, report.notices) == ([], [])


def test_a_fallback_after_an_undeclared_error_is_a_problem() -> None:
    report = matrix(falls_back(send_undeclared))
    assert not report.ok
    assert "'send:a' after an earlier attempt went on to effect 'send:b'" in str(report)
    assert "after a fallback" in str(report)


# --- Clean-ups, refunds and loops ---------------------------------------------------------------------------


def cleans_up() -> None:
    send("reserve")
    try:
        send("ship")
    finally:
        send("release")


def refunds_after_an_effect() -> None:
    send("charge")
    try:
        send("ship")
    except ConnectionRefusedError:
        send("refund")
        raise


def refunds_after_its_own_code() -> None:
    send("charge")
    try:
        if current.errors.get("save"):
            raise current.errors["save"].pop()
    except LookupError:
        send("refund")
        raise
    send("ship")


def sends_a_batch() -> None:
    failed = 0
    for name in "abc":
        try:
            send(name)
        except ConnectionError:
            failed += 1
    if failed:
        raise RuntimeError(f"{failed} failed")


@pytest.mark.parametrize(
    ("function", "shape"), [(cleans_up, "in finally"), (sends_a_batch, "a loop's items")]
)
def test_what_may_be_harmless_passes_with_a_logged_notice(
    function: Any, shape: str, caplog: pytest.LogCaptureFixture
) -> None:
    report = matrix(task(function))
    report.raise_if_unsafe()
    for text in (str(report), caplog.text):
        assert shape in text
        assert 'on_divergence="hold"' in text


def test_a_refund_before_an_effects_retry_is_a_problem() -> None:
    report = matrix(task(refunds_after_an_effect))
    assert not report.ok
    assert "went on to effect 'send:refund'" in report.notices[0]


def test_a_refund_after_an_error_that_setup_causes_is_named() -> None:
    report = matrix(task(refunds_after_its_own_code), save=[LookupError()])
    assert "went on to effect 'send:refund'" in report.notices[0]
    assert "a refund before a retry" in report.notices[0]


@pytest.mark.parametrize("function", [cleans_up, refunds_after_an_effect, refunds_after_its_own_code])
def test_another_way_is_never_approved(function: Any) -> None:
    report = matrix(task(function, on_divergence="hold"), save=[LookupError()])
    assert report.ok, str(report)
    assert "is held by on_divergence=\"hold\" before 'send:ship'" in report.notices[0]
    assert {one.state for one in report.results if one.notices} == {"held"}


# --- Races --------------------------------------------------------------------------------------------------


def races(*, keeps_winner: bool) -> Any:
    async def buy_label() -> None:
        answers: list[str] = []
        fast_has_answered = asyncio.Event()

        async def ask(name: str) -> None:
            try:
                answers.append(await quote(name, fast_has_answered))
            finally:
                fast_has_answered.set()

        await asyncio.gather(ask("slow"), ask("fast"))
        await send_async(fact("winner", lambda: answers[0]) if keeps_winner else answers[0])

    return task(buy_label)


@effect(key="quote:{name}", ignore=("after",))
async def quote(name: str, after: asyncio.Event) -> str:
    operation_id()
    if name == "slow":
        await after.wait()
    return name


def test_a_race_whose_replay_has_another_winner_is_a_problem() -> None:
    report = crash_matrix(races(keeps_winner=False), faults=("crash",))
    assert not report.ok
    assert "a race has another winner" in report.notices[0]


def test_a_recorded_winner_takes_no_other_way() -> None:
    report = crash_matrix(races(keeps_winner=True), faults=("crash",))
    assert (report.problems, report.notices) == ([], [])


def test_a_fact_excuses_no_key_that_differs_by_attempt() -> None:
    def pay() -> None:
        fact("id", uuid.uuid4)
        send(uuid.uuid4().hex)

    assert "has another key" in crash_matrix(task(pay), faults=("crash",)).problems[0]


# --- Real kills ---------------------------------------------------------------------------------------------


@durable_task
@effect(key="hand over", in_doubt="resend")
def enqueues_in_an_effect() -> None:
    current_log().sync.enqueue(send_by_task, "b")


@pytest.mark.slow
def test_a_mark_that_names_a_new_run_is_no_place_for_a_kill() -> None:
    crash_matrix(enqueues_in_an_effect, kill=True, faults=("crash",)).raise_if_unsafe()
