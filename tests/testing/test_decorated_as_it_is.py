"""Danger: the test tools take a task's own key, or a result that can't be stored, for something else."""

from __future__ import annotations

from typing import Any

import pytest

from effectlog import Retry, durable_task, effect, operation_id
from effectlog.testing import EffectCount

paid: list[str] = []


@pytest.fixture(autouse=True)
def _nothing_paid() -> None:
    paid.clear()


@effect(key="pay:{order}")
def pay(order: str) -> str:
    paid.append(operation_id())
    return order


@durable_task(key="order:{order}", retry=Retry(delay=0.001))
def buy(order: str) -> str:
    return pay(order)


@durable_task(key="cart:{order}", on_failure="undo")
def check_out(order: str) -> str:
    return buy(order)


def test_each_round_has_its_own_run_of_a_task_with_a_key(crash_matrix: Any, effect_log: Any) -> None:
    assert buy("A-42") == buy("A-42") == "A-42"
    assert len(paid) == 1
    report = crash_matrix(buy, "A-42")
    report.raise_if_unsafe()
    assert len(set(paid)) == 1 + len(report.results)
    assert len(effect_log.sync.list_runs()) == 1


def test_a_plain_call_inside_the_task_gets_faults(crash_matrix: Any) -> None:
    report = crash_matrix(check_out, "A-42", faults=("crash",))
    report.raise_if_unsafe()
    effect = f"pay:A-42 in {buy.spec.name} 'order:A-42'"
    rounds = {result.fault: result.effects for result in report.results}
    assert rounds[f"crash before completed {effect}"] == {effect: EffectCount(2, 1)}


class Session:
    id = "s1"


@effect(key="open")
def open_session() -> Any:
    operation_id()
    return Session()


@durable_task
def uses(value: bool) -> None:
    session = open_session()
    pay(session.id if value else "none")


@pytest.mark.parametrize("value", [False, True])
def test_a_result_that_cant_be_stored_is_reported_and_its_use_fails_a_replay(
    crash_matrix: Any, value: bool
) -> None:
    report = crash_matrix(uses, value, faults=("crash",))
    print(report)
    assert report.problems[0].startswith("the result of effect 'open' can't be stored")
    assert "register" in report.problems[0]
    assert report.results[0].state == "succeeded"
    assert ("failed" in {result.state for result in report.results}) is value
    assert len(report.problems) == 1 + value
