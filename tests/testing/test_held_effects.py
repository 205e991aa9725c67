"""Danger: the crash matrix objects to a sound task whose effect has ``in_doubt="hold"``."""

from __future__ import annotations

from typing import Any

import pytest
from support.on_each_store import store

from effectlog import durable_task, effect, operation_id
from effectlog.clients.failures import NOT_SENT
from effectlog.testing import crash_matrix

__all__ = ["store"]


@durable_task(key="mail", retry="caller")
@effect(key="mail", in_doubt="hold", not_applied=NOT_SENT)
def mails() -> None: ...


@durable_task(key="careless", retry="caller")
@effect(key="mail", in_doubt="hold", not_applied=ConnectionError)
def takes_a_reset_for_a_refusal() -> None:
    operation_id()


@durable_task(key="outer", retry="caller")
def calls() -> None:
    mails()


@durable_task(key="outermost", retry="caller")
def calls_a_caller() -> None:
    calls()


def test_a_refused_request_is_no_duplicate() -> None:
    report = crash_matrix(mails)
    assert report.ok, report


def test_a_second_request_after_a_lost_answer_is_reported() -> None:
    assert crash_matrix(takes_a_reset_for_a_refusal).problems == [
        "effect 'mail' declares in_doubt='hold' and was requested 2 times [lost answer mail]"
    ]


@pytest.mark.gate_runs("sqlite-*")
@pytest.mark.parametrize("task", [calls, calls_a_caller])
def test_an_inner_run_that_a_stale_owner_resumes_is_finished(task: Any, store: str) -> None:
    report = crash_matrix(task, faults=("stale owner",), store=store if "://" in store else None)
    assert report.ok, report
    assert [one.state for one in report.results if "before completed" in one.fault] == ["succeeded"]
