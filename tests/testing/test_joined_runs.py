"""Danger: moving an unsafe effect behind ``once`` hides it from the crash matrix."""

from __future__ import annotations

import itertools
from datetime import timedelta
from typing import Any

import pytest

from effectlog import (
    Retry,
    RunFailed,
    RunState,
    current_log,
    durable_task,
    effect,
    operation_id,
    signal,
    sleep,
)
from effectlog.testing import CrashReport, CrashResult, EffectCount, crash_matrix

FAST = Retry(delay=0.0, give_up_on=LookupError)
JOINED = "matrix.inner 'k'"
numbers = itertools.count()


def rounds(report: CrashReport) -> dict[str, CrashResult]:
    return {result.fault: result for result in report.results}


@effect(key="pay")
async def pay() -> None:
    operation_id()


@effect(key="pay")
async def pay_without_key() -> None: ...


@effect(key="pay", in_doubt="hold")
async def pay_or_hold() -> None: ...


@effect(key="pay", approval="Pay?")
async def pay_if_approved() -> None:
    operation_id()


@effect(key="lend", undo=pay_without_key)
async def lend() -> None:
    operation_id()


@signal(key="go")
async def go() -> bool:
    raise NotImplementedError


async def waits() -> None:
    await sleep("a year", timedelta(days=365))
    await go()
    await pay_if_approved()


async def lends_and_fails() -> None:
    await lend()
    raise LookupError("no credit")


async def joins_another() -> None:
    await inner.once("deeper", "without key")


STEPS: dict[str, Any] = {
    "keyed": pay,
    "without key": pay_without_key,
    "held": pay_or_hold,
    "waits": waits,
    "undone": lends_and_fails,
    "nested": joins_another,
}


@durable_task(name="matrix.inner", retry=FAST, on_failure="undo")
async def inner(how: str) -> None:
    await STEPS[how]()


@durable_task(retry=FAST)
async def caller(how: str) -> None:
    try:
        await inner.once("k", how)
    except RunFailed:
        return
    await pay()


@pytest.mark.slow
def test_a_joined_run_gets_faults_and_its_effects_are_counted_apart() -> None:
    report = crash_matrix(caller, "keyed", faults=("stale owner", "lost answer", "destination down"))
    report.raise_if_unsafe()
    found = rounds(report)
    assert {
        "stale owner before enqueued k",
        f"stale owner before the end of {JOINED}",
        f"stale owner before completed pay in {JOINED}",
        f"destination down pay in {JOINED}",
    } <= found.keys()
    once, again = EffectCount(1, 1), EffectCount(2, 1)
    for fault in ("stale owner before completed pay", "lost answer pay"):
        assert found[fault].effects == {"pay": again, f"pay in {JOINED}": once}
        assert found[f"{fault} in {JOINED}"].effects == {"pay": once, f"pay in {JOINED}": again}


@pytest.mark.parametrize(
    ("how", "key", "run"),
    [
        ("without key", "pay", JOINED),
        ("nested", "pay", "matrix.inner 'deeper'"),
        ("undone", "undo:lend", f"the undo of {JOINED}"),
    ],
)
def test_an_unsafe_effect_behind_once_is_reported(how: str, key: str, run: str) -> None:
    (problem,) = crash_matrix(caller, how, faults=("lost answer",)).problems
    assert problem.startswith(f"effect {key!r} in {run} stops its run after a lost answer")
    assert problem.endswith(f"[lost answer {key} in {run}]")


def test_a_joined_run_that_is_held_over_a_doubt_is_no_problem() -> None:
    report = crash_matrix(caller, "held", faults=("lost answer",))
    report.raise_if_unsafe()
    assert rounds(report)[f"lost answer pay in {JOINED}"].state is RunState.HELD


def test_a_joined_run_gets_time_signals_and_approvals() -> None:
    (result,) = crash_matrix(caller, "waits", faults=(), signals={"go": True}).results
    assert (result.state, result.problems) == (RunState.SUCCEEDED, ())


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kill", [False, True])
def test_a_joined_run_that_waits_succeeds_after_every_fault(kill: bool) -> None:
    report = crash_matrix(caller, "waits", signals={"go": True}, kill=kill)
    report.raise_if_unsafe()
    assert {result.state for result in report.results} == {RunState.SUCCEEDED}


def test_the_signal_that_a_joined_run_lacks_is_named() -> None:
    (problem,) = crash_matrix(caller, "waits").problems
    assert problem.startswith(f"the run {JOINED} waits for signal go")


@durable_task(retry=FAST)
async def changes_its_key() -> None:
    await inner.once(f"k{next(numbers)}", "keyed")


def test_a_key_of_once_that_depends_on_the_attempt_is_reported() -> None:
    assert "was made as well" in str(crash_matrix(changes_its_key, faults=("lost answer",)))


@durable_task(retry=FAST)
async def awaits_a_child() -> None:
    child = await current_log().enqueue(inner.with_options(idempotency_key="k"), "without key")
    await child.result()


def test_an_enqueued_child_gets_no_faults() -> None:
    report = crash_matrix(awaits_a_child, faults=("lost answer",))
    report.raise_if_unsafe()
    assert "pay" not in str(report)
