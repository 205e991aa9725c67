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


def test_a_fallback_after_an_undeclared_failure_to_connect_is_kept_in_every_round() -> None:
    report = matrix(falls_back(send_undeclared))
    assert (report.problems, report.notices) == ([], [])
    assert {sum(count.accepted for count in one.effects.values()) for one in report.results} == {1}


def test_a_fallback_for_a_lost_answer_is_named_as_a_prevented_duplicate() -> None:
    def pay() -> None:
        try:
            send("a")
        except Exception:
            send("b")

    (notice,) = matrix(task(pay)).notices
    assert "doesn't start effect 'send:b' while it handles a lost answer. That prevents a duplicate" in notice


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


def sends_unsent_rows() -> None:
    for row in [row for row in "abc" if row not in current.applied]:
        send(row)


def returns_early() -> None:
    if "charge" not in current.applied:
        send("charge")
        send("receipt")


NEEDLESS, DUPLICATE = "That stop is needless", "That prevents a duplicate"
STOPS = [
    (sends_a_batch, NEEDLESS, "ExceptionGroup"),
    (sends_unsent_rows, NEEDLESS, "Call finished effects again"),
    (cleans_up, "keeps work from following its clean-up, effect 'send:release'", "after_doubt=True"),
    (refunds_after_an_effect, f"{DUPLICATE}: without a fault, effect 'send:refund' is not sent", "undo="),
    (returns_early, "which skips effect 'send:receipt'. That prevents a loss", "Don't return early"),
]


@pytest.mark.parametrize(("function", "verdict", "cure"), STOPS, ids=lambda one: getattr(one, "__name__", ""))
def test_each_stop_is_a_logged_notice_that_says_whether_it_is_needless(
    function: Any, verdict: str, cure: str, caplog: pytest.LogCaptureFixture
) -> None:
    report = matrix(task(function))
    assert report.ok == (function is not returns_early), str(
        report
    )  # After some kills, no record shows its loss.
    assert any(verdict in notice and cure in notice for notice in report.notices), str(report)
    assert verdict in str(report)
    assert verdict in caplog.text
    assert (DUPLICATE if verdict == NEEDLESS else NEEDLESS) not in str(report) or function is cleans_up
    assert "held" in {one.state for one in report.results}
    assert max(count.accepted for one in report.results for count in one.effects.values()) == 1


def test_a_clean_up_that_a_lost_answer_delays_is_a_needless_stop() -> None:
    notices = " ".join(matrix(task(cleans_up)).notices)
    assert f"doesn't start effect 'send:release' while it handles a lost answer. {NEEDLESS}" in notices


def test_a_loop_that_follows_the_notice_has_no_stop() -> None:
    def sends_all() -> None:
        errors = []
        for name in "abc":
            try:
                send(name)
            except ConnectionError as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("unsent", errors)

    report = matrix(task(sends_all))
    assert (report.problems, report.notices) == ([], [])


def test_a_stop_that_setup_causes_is_left_to_the_reader() -> None:
    report = matrix(task(refunds_after_its_own_code), save=[LookupError()])
    assert "went on to effect 'send:refund'. That happens without a fault too" in report.notices[0]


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


def test_a_race_whose_replay_has_another_winner_is_held_before_a_duplicate() -> None:
    report = crash_matrix(races(keeps_winner=False), faults=("crash",))
    assert DUPLICATE in report.notices[0]
    assert "fact()" in report.notices[0]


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
