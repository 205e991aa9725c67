"""Danger: a crash matrix waits for a patient task's pauses, or misjudges it.

Every pause here would last an hour, so a matrix that waited would run into the test's time limit.
"""

from __future__ import annotations

import pytest

from effectlog import Retry, durable_task, effect
from effectlog.clients.failures import NOT_SENT
from effectlog.destinations import IDEMPOTENT
from effectlog.testing import crash_matrix

SLOW = Retry.patient(delay=3600, max_delay=3600)


@effect(key="put", destination=IDEMPOTENT, not_applied=NOT_SENT)
def put() -> None: ...


@effect(key="post")
def post_without_key() -> None: ...


@effect(key="release", destination=IDEMPOTENT)
def release() -> None: ...


@effect(key="reserve", destination=IDEMPOTENT, undo=release)
def reserve() -> None: ...


@effect(key="receipt", in_doubt="resend")
def receipt_with_bug() -> None:
    raise KeyError("after sending")


@durable_task(name="matrix.restarted", key="inner", retry="caller")
def inner() -> None:
    put()


def patient(function, **options):
    return durable_task(name="matrix.patient", retry=SLOW, **options)(function)


@pytest.fixture(autouse=True)
def _own_tasks(own_schedules: None) -> None:
    """The tests share their task's name."""


@pytest.mark.parametrize("body", [put, lambda: inner.once("inner")], ids=["effect", "inner task"])
def test_an_idempotent_effect_survives_every_fault_without_a_warning(body) -> None:
    report = crash_matrix(patient(body))
    assert ({result.state for result in report.results}, report.problems) == ({"succeeded"}, [])
    assert not report.warnings


def test_a_missing_key_is_still_found() -> None:
    assert "stops its run" in crash_matrix(patient(post_without_key), faults=("lost answer",)).problems[0]


def test_a_bug_in_the_task_is_reported_as_its_failure() -> None:
    (problem,) = crash_matrix(patient(lambda: {}["total"])).problems
    assert "ended failed: 'total'" in problem


def test_a_bug_after_sending_ends_in_a_hold_after_four_requests() -> None:
    (result,) = crash_matrix(patient(receipt_with_bug), faults=()).results
    assert (result.state, result.effects["receipt"].requests) == ("held", 4)


def test_the_undo_gets_its_faults_too() -> None:
    report = crash_matrix(patient(reserve, on_failure="undo"), faults=("lost answer", "destination down"))
    assert report.problems == []
    assert sum("made to fail" in result.fault for result in report.results) == 3
