"""A crash matrix goes on after a task that fails without any fault, and says the same of every round."""

from __future__ import annotations

import gc
import itertools

import pytest

from effectlog import Destination, Retry, durable_task, effect
from effectlog._base.model import RunState
from effectlog.testing import crash_matrix
from effectlog.testing.crash_report import CrashReport, CrashResult

KEYED = Destination("tests/keyed", key_field="Idempotency-Key")
ONCE = Retry(max_attempts=1)
port = itertools.count(50_001)


@effect(key="charge:{n}", destination=KEYED)
def charge(n: int) -> int:
    return n


@durable_task(retry=ONCE)
def fails_at_the_end() -> None:
    for n in range(3):
        charge(n)
    raise ConnectionError(f"nobody listens at port {next(port)}")


@durable_task(retry=Retry(delay=3600.0))
def waits_for_an_hour() -> None:
    charge(1)
    raise ConnectionError("later")


def test_a_task_that_fails_without_a_fault_has_one_round() -> None:
    report = crash_matrix(fails_at_the_end)
    assert [result.fault for result in report.results] == ["none"]
    assert report.problems == ["the run ended failed: nobody listens at port 50001 [without a fault]"]
    report = crash_matrix(waits_for_an_hour)
    assert len(report.results) == len(report.problems) == 1


def test_a_problem_is_said_once_with_the_first_rounds() -> None:
    results = [
        CrashResult(f"crash {n}", RunState.FAILED, 1, {}, (f"the run ended failed: port {n} is closed", "b"))
        for n in range(1, 6)
    ]
    report = CrashReport("task", (CrashResult("none", RunState.SUCCEEDED, 1, {}, ("a",)), *results))
    assert report.problems == [
        "a [without a fault]",
        "the run ended failed: port 1 is closed [crash 1; crash 2; crash 3; and 2 more]",
        "b [crash 1; crash 2; crash 3; and 2 more]",
    ]


def test_problems_of_two_effects_stay_two() -> None:
    problems = tuple(f"effect 'charge:{n}' would happen 2 times" for n in (1, 2))
    report = CrashReport("task", (CrashResult("crash", RunState.SUCCEEDED, 1, {}, problems),))
    assert len(report.problems) == 2


# Danger: a matrix of a task that branches differently each time ends in asyncio's complaints about
# leftovers.

executions = itertools.count()


@effect(key="now and then")
def now_and_then() -> None: ...


@durable_task
def branches() -> None:
    gc.collect()  # What the round before left behind is told of now.
    if next(executions) == 0:
        now_and_then()


def test_a_boundary_that_is_not_reached_again_leaves_nothing(caplog: pytest.LogCaptureFixture) -> None:
    report = crash_matrix(branches, faults=("stale owner",))
    gc.collect()
    assert any(result.fault.startswith("stale owner") for result in report.results)
    assert [record.getMessage() for record in caplog.records if record.name == "asyncio"] == []
