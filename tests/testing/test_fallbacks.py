"""Danger: the crash matrix objects to a sound fail-over, or never crashes a task in its fallback."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
from support.providers import Providers, alert, current, fail_over, providers, send

from effectlog import Retry, current_attempt, current_log, durable_task
from effectlog._core.execution import execute_attempt
from effectlog.testing import CrashReport, crash_matrix

__all__ = ["providers"]

QUICK = Retry(delay=0)


@durable_task(retry=QUICK)
def pays() -> None:
    for provider in ("a", "b"):
        try:
            charge_id = send(provider)
            break
        except ConnectionRefusedError:
            continue
    send("receipt" if charge_id else "")


@durable_task
def pays_by_b() -> None:
    send("b")


@durable_task(retry=QUICK)
def hands_over() -> None:
    with suppress(ConnectionRefusedError):
        return send("a")
    current_log().sync.enqueue(pays_by_b.with_options(idempotency_key="b"))
    return None


@durable_task(retry=QUICK)
def skips() -> None:
    for name in "abc":
        with suppress(ConnectionRefusedError):
            send(name)


@durable_task(retry=QUICK)
def stumbles_when_resumed() -> None:
    fail_over("a", "b")
    if current_attempt().number == 2:
        raise LookupError


def matrix(task: Any, down: int = 0, **options: Any) -> CrashReport:
    def setup(_: str) -> None:
        current.errors.clear()
        current.down(*"a" * down)

    return crash_matrix(task, setup=setup, **options)


@pytest.mark.gate_runs("pays-down once", "hands_over-up", "skips-down for good")
@pytest.mark.parametrize("down", [0, 1, 100], ids=["up", "down once", "down for good"])
@pytest.mark.parametrize("task", [pays, hands_over, skips])
def test_a_fail_over_passes(providers: Providers, task: Any, down: int) -> None:
    report = matrix(task, down)
    assert report.ok, report


@durable_task(retry=QUICK)
def alerts() -> None:
    try:
        send("a")
    except ConnectionRefusedError:
        alert()
        raise


def test_an_alert_about_an_injected_fault_is_no_other_branch(providers: Providers) -> None:
    report = matrix(alerts)
    assert report.ok, report
    assert providers.requests["alert"] == 1


def test_the_fallback_gets_faults_of_its_own(providers: Providers) -> None:
    rounds = {result.fault: result.effects for result in matrix(pays).results}
    effects = rounds["destination down send:a, lost answer send:receipt"]
    assert [(one.requests, one.accepted) for one in effects.values()] == [(1, 0), (1, 1), (2, 1)]
    assert "destination down send:a, crash before completed send:b" in rounds


@pytest.mark.gate_runs("down once")
@pytest.mark.parametrize("down", [0, 1], ids=["up", "down once"])
def test_it_would_report_a_stop_if_no_error_were_replayed(
    providers: Providers, monkeypatch: pytest.MonkeyPatch, down: int
) -> None:
    monkeypatch.setattr(execute_attempt, "load_errors", lambda _: None)
    assert "'send:a', because an earlier attempt went on to effect 'send:b'" in str(
        matrix(pays, down).notices
    )


def test_a_resend_after_the_tasks_own_error_is_not_sent(providers: Providers) -> None:
    report = matrix(stumbles_when_resumed, faults=("crash", "destination down"))
    assert {sum(count.accepted for count in one.effects.values()) for one in report.results} == {1}


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_a_fail_over_passes_with_real_kills(
    providers: Providers, database: str, request: pytest.FixtureRequest
) -> None:
    store = request.getfixturevalue("postgres_url") if database == "postgres" else None
    report = crash_matrix(pays, kill=True, faults=("crash", "destination down"), store=store)
    assert report.ok, report
    after_b = {one.fault: one.effects for one in report.results}[
        "destination down send:a, kill after completed send:b"
    ]
    assert (after_b["send:a"].requests, after_b["send:b"].accepted) == (1, 1)
