"""Danger: a crash matrix calls a task safe whose undo would happen twice, fails, or never happens."""

from __future__ import annotations

import itertools
from types import SimpleNamespace
from typing import Any

import pytest
from support.forked import prepared

from effectlog import NotApplied, Retry, RunState, Unknown, durable_task, effect, operation_id
from effectlog.testing import CrashReport, CrashResult, EffectCount, crash_matrix, crash_rounds

FAST = Retry(delay=0.0, give_up_on=LookupError)
CRASH = ("crash",)
MADE = "task made to fail"
STOPS = "effect 'undo:reserve:seat' in the undo stops its run after a lost answer: send operation_id()"


def rounds(report: CrashReport) -> dict[str, CrashResult]:
    return {result.fault: result for result in report.results}


@effect(key="release")
def release() -> None:
    operation_id()


@effect(key="release")
def release_without_key() -> None: ...


@effect(key="release", in_doubt="hold")
def release_or_hold() -> None: ...


@effect(key="release", final=PermissionError)
def release_refused() -> None:
    raise PermissionError("too late")


@effect(key="release", approval="Release it?")
def release_if_approved() -> None:
    operation_id()


looks = itertools.count()


async def known_after_a_minute() -> NotApplied | Unknown:
    return NotApplied() if next(looks) % 2 else Unknown(retry_after=60)


@effect(key="release", in_doubt=known_after_a_minute)
async def release_with_look_up() -> None: ...


def reserving(undo: Any, **options: Any) -> Any:
    name = " ".join(["reserve", undo.__name__, *options])

    @effect(key="reserve:{what}", name=name, undo=undo, **options)
    def reserve(what: str) -> str:
        return f"{what} {operation_id()}"

    return reserve


RESERVE = {
    "keyed": reserving(release),
    "without key": reserving(release_without_key),
    "held": reserving(release_or_hold),
    "refused": reserving(release_refused),
    "approved": reserving(release_if_approved),
    "looked up": reserving(release_with_look_up),
    "careless": reserving(release, final=ConnectionError),
}


@durable_task(on_failure="undo", retry=FAST)
def fails(how: str) -> None:
    RESERVE[how]("seat")
    raise LookupError("sold out")


@durable_task(on_failure="undo", retry=FAST)
def succeeds(how: str) -> None:
    RESERVE[how]("seat")


@durable_task(on_failure="undo", retry=FAST)
async def succeeds_awaiting(how: str) -> None:
    RESERVE[how]("seat")


@pytest.mark.slow
def test_a_task_that_fails_and_is_undone_gets_every_fault_in_both_runs() -> None:
    report = crash_matrix(fails, "keyed")
    report.raise_if_unsafe()
    found = rounds(report)
    assert {
        "crash before completed reserve:seat",
        "crash after the end",
        "crash after started undo:reserve:seat in the undo",
        "crash before the end of the undo",
        "stale owner before completed undo:reserve:seat in the undo",
        "lost answer reserve:seat",
        "lost answer undo:reserve:seat in the undo",
        "destination down undo:reserve:seat in the undo",
    } <= found.keys()
    assert {result.state for result in report.results} == {RunState.FAILED}
    assert found["crash before completed undo:reserve:seat in the undo"].effects == {
        "reserve:seat": EffectCount(1, 1),
        "undo:reserve:seat in the undo": EffectCount(2, 1),
    }
    assert MADE not in str(report)


def test_an_undo_without_a_key_is_reported() -> None:
    (problem,) = crash_matrix(fails, "without key", faults=("lost answer",)).problems
    assert problem.startswith(STOPS)
    assert problem.endswith("[lost answer undo:reserve:seat in the undo]")


def test_an_undo_that_is_held_over_a_doubt_is_no_problem() -> None:
    report = crash_matrix(fails, "held", faults=("lost answer",))
    report.raise_if_unsafe()
    assert rounds(report)["lost answer undo:reserve:seat in the undo"].state is RunState.HELD


@pytest.mark.parametrize(("task", "where"), [(fails, "without a fault"), (succeeds, MADE)])
def test_an_undo_that_fails_is_reported_once_with_what_stays_done(task: Any, where: str) -> None:
    assert crash_matrix(task, "refused", faults=("lost answer",)).problems == [
        f"the undo failed: effect 'undo:reserve:seat' raised PermissionError: too late [{where}]",
        f"effect 'reserve:seat' has an undo= but stays done [{where}]",
    ]


def test_an_effect_that_happened_but_is_recorded_as_failed_stays_done() -> None:
    (problem,) = crash_matrix(fails, "careless", faults=("lost answer", "destination down")).problems
    assert problem.startswith("effect 'reserve:seat' happened but is recorded as failed, so it stays done")
    assert problem.endswith("[lost answer reserve:seat]")


def test_the_approval_of_an_undo_is_granted() -> None:
    report = crash_matrix(fails, "approved", faults=("lost answer",))
    report.raise_if_unsafe()
    assert {result.effects["undo:reserve:seat in the undo"].accepted for result in report.results} == {1}


def test_time_passes_for_an_undo() -> None:
    report = crash_matrix(fails, "looked up", faults=("destination down",))
    report.raise_if_unsafe()
    assert report.results[-1].effects["undo:reserve:seat in the undo"] == EffectCount(2, 1)


@durable_task(on_failure="undo", retry=Retry(delay=3600.0))
def retries_in_an_hour() -> None:
    RESERVE["keyed"]("seat")


def test_an_undo_that_waits_for_a_late_retry_is_reported_as_waiting() -> None:
    problem = crash_matrix(retries_in_an_hour, faults=("destination down",)).problems[-1]
    assert problem.startswith("the undo waits until")


@pytest.mark.slow
def test_a_task_that_succeeds_is_made_to_fail_with_faults_only_in_its_undo() -> None:
    report = crash_matrix(succeeds, "keyed", faults=("crash", "destination down"))
    report.raise_if_unsafe()
    first, *faults = (fault for fault in rounds(report) if fault.startswith(MADE))
    assert (first, len(faults)) == (MADE, 6)
    assert all(fault.endswith("the undo") for fault in faults)


@pytest.mark.parametrize("task", [succeeds, succeeds_awaiting], ids=["def", "async def"])
def test_the_unsafe_undo_of_a_task_that_succeeds_is_found(task: Any) -> None:
    (problem,) = crash_matrix(task, "without key", faults=("lost answer",)).problems
    assert problem.startswith(STOPS)
    assert problem.endswith(f"[{MADE}, lost answer undo:reserve:seat in the undo]")


@pytest.mark.slow
@pytest.mark.parametrize(
    "task", [pytest.param(succeeds, marks=pytest.mark.long), succeeds_awaiting], ids=["def", "async def"]
)
def test_a_real_kill_finds_the_unsafe_undo_of_a_task_that_succeeds(
    task: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A forked process gets the same pickled arguments as a spawned one, and starts sooner.
    monkeypatch.setattr(crash_rounds, "multiprocessing", SimpleNamespace(get_context=lambda _: prepared()))
    (problem,) = crash_matrix(task, "without key", faults=CRASH, kill=True).problems
    assert problem.startswith("effect 'undo:reserve:seat' in the undo would happen 2 times")
    assert problem.endswith(f"[{MADE}, kill before completed undo:reserve:seat in the undo]")


@durable_task(on_failure="undo", retry=Retry(max_attempts=1))
def tries_once() -> None:
    RESERVE["keyed"]("seat")


def test_a_task_that_fails_by_the_fault_and_is_undone_is_safe() -> None:
    report = crash_matrix(tries_once, faults=("stale owner",))
    report.raise_if_unsafe()
    assert rounds(report)["stale owner before the end"].state is RunState.FAILED


@effect(key="note")
def note(number: int) -> None:
    operation_id()


@durable_task(on_failure="undo", retry=FAST)
def forgets_on_replay(numbers_differ: bool) -> None:
    if numbers_differ:
        note(next(numbers))
        raise LookupError("sold out")
    seats.clear()
    fill_seats()
    seats.pop()


seats: list[str] = []
numbers = itertools.count()


@effect(key="fill")
def fill_seats() -> None:
    seats.append(operation_id())


@pytest.mark.parametrize("numbers_differ", [True, False])
def test_an_undo_does_not_excuse_a_body_that_fails_on_replay(numbers_differ: bool) -> None:
    (problem,) = crash_matrix(forgets_on_replay, numbers_differ, faults=("stale owner",)).problems
    assert problem.startswith("the run ended failed: ")


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("how", ["keyed", "approved"])
def test_undos_get_every_fault_on_postgresql(postgres_database: str, how: str) -> None:
    report = crash_matrix(succeeds, how, store=postgres_database)
    report.raise_if_unsafe()
    undone = [result for result in report.results if result.fault.startswith(MADE)]
    assert {result.state for result in undone} == {RunState.FAILED}
    assert all(result.effects["undo:reserve:seat in the undo"].accepted for result in undone)
