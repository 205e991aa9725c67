"""How an attempt ends, as a table: the engine's own state decides, not whichever exception left the body."""

from __future__ import annotations

import asyncio
import math
import time
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from effectlog import EffectFailed, JsonCodec, LeaseLost, Retry, StoreError
from effectlog._base.model import UNREADABLE_HERE, AttemptOutcome, MarkKind, RunState
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.lease import Lease
from effectlog._core.attempt.stop import (
    Cancelled,
    Held,
    Lost,
    MustReplay,
    NoCodec,
    Over,
    Parked,
    Postponed,
    Released,
    Releasing,
    Stop,
    TimedOut,
    Unable,
    UnreadableHere,
)
from effectlog._core.attempt.suspended_calls import Awaited
from effectlog._core.effects.dispatch import make
from effectlog._core.engine.runtime import Runtime
from effectlog._core.execution.outcome import BodyResult, end_of
from effectlog._core.keys import Seals
from effectlog.clock import SystemClock
from effectlog.store import commands as c
from effectlog.store.rows import RunRow, StoredRun

OVER, LOST, CANCELLED, RELEASED = Over(), Lost(), Cancelled(), Released()
TIMED_OUT, HELD, UNABLE = TimedOut(), Held(), Unable()
OUTCOME = AttemptOutcome


@dataclass
class Task:
    name: str = "a task"
    retry: Retry = field(default_factory=Retry)
    timeout: float = 5.0
    on_dead: str | None = None
    undoes: bool = False
    by_caller: bool = False
    key: None = None
    call: None = None
    ignored_values: dict[str, object] = field(default_factory=dict)


@dataclass
class Engine:
    """Its store has raised every StoreError here."""

    store = SimpleNamespace(clock=SystemClock())

    def owns_error(self, error: BaseException) -> bool:
        return isinstance(error, StoreError)


class Owner:
    name = "worker"


def stopped(*stops: Stop, errors: int = 0, task: Any = None) -> Attempt:
    """An attempt that has met these stops, in this order."""
    engine: Any = Engine()
    run = StoredRun(RunRow("run", "a task", RunState.RUNNING, 0.0, attempt=1, errors=errors), b"{}", 0.0)
    runtime = Runtime(engine, JsonCodec(), Seals(), 100, lease=30.0, heartbeat=10.0)
    attempt = Attempt(
        runtime, run, task or Task(), lease=Lease(Owner(), engine, math.inf), make_call=make, host=None
    )
    for stop in stops:
        attempt.end(stop)
    return attempt


BROKEN = ValueError("the task's own")
SIGNAL = LeaseLost("the attempt is over", run_id="run")
STORE = StoreError("the database is away", run_id="run")


@pytest.mark.parametrize(
    ("stop", "body", "outcome", "state"),
    [
        (OVER, BodyResult(value=1), OUTCOME.SUCCEEDED, RunState.SUCCEEDED),
        (OVER, BodyResult(error=BROKEN), OUTCOME.ERROR, RunState.PENDING),
        (OVER, BodyResult(error=EffectFailed("declined")), OUTCOME.ERROR, RunState.FAILED),
        (
            OVER,
            BodyResult(error=ExceptionGroup("", [EffectFailed("declined")])),
            OUTCOME.ERROR,
            RunState.FAILED,
        ),
        (OVER, BodyResult(error=asyncio.CancelledError()), OUTCOME.ERROR, RunState.PENDING),
        # The store's trouble is not the task's.
        (OVER, BodyResult(error=STORE), OUTCOME.RELEASED, RunState.PENDING),
        (OVER, BodyResult(error=ExceptionGroup("", [STORE, STORE])), OUTCOME.RELEASED, RunState.PENDING),
        (OVER, BodyResult(error=ExceptionGroup("", [STORE, BROKEN])), OUTCOME.ERROR, RunState.PENDING),
        # Told to stop, and it stopped: what it raised meanwhile decides nothing.
        (CANCELLED, BodyResult(error=SIGNAL, disturbed=True), OUTCOME.CANCELLED, RunState.CANCELLED),
        (CANCELLED, BodyResult(error=BROKEN, disturbed=True), OUTCOME.CANCELLED, RunState.CANCELLED),
        (RELEASED, BodyResult(error=SIGNAL, disturbed=True), OUTCOME.RELEASED, RunState.PENDING),
        (UNABLE, BodyResult(error=SIGNAL, disturbed=True), OUTCOME.RELEASED, RunState.PENDING),
        (TIMED_OUT, BodyResult(error=SIGNAL, disturbed=True), OUTCOME.TIMED_OUT, RunState.PENDING),
        # A body that swallowed the signal was disturbed all the same.
        (CANCELLED, BodyResult(value=1, disturbed=True), OUTCOME.CANCELLED, RunState.CANCELLED),
        (RELEASED, BodyResult(value=1, disturbed=True), OUTCOME.RELEASED, RunState.PENDING),
        # One that was through before it heard of it has succeeded.
        (CANCELLED, BodyResult(value=1), OUTCOME.SUCCEEDED, RunState.SUCCEEDED),
        (RELEASED, BodyResult(value=1), OUTCOME.SUCCEEDED, RunState.SUCCEEDED),
        (TIMED_OUT, BodyResult(value=1), OUTCOME.SUCCEEDED, RunState.SUCCEEDED),
    ],
)
def test_each_end_has_one_record(
    stop: Stop, body: BodyResult, outcome: AttemptOutcome, state: RunState
) -> None:
    command = end_of(stopped(stop), body)
    assert command is not None
    assert (command.outcome, command.state) == (outcome, state)


@pytest.mark.parametrize(
    "body", [BodyResult(value=1), BodyResult(error=BROKEN), BodyResult(error=SIGNAL, disturbed=True)]
)
def test_who_lost_the_run_has_nothing_to_say(body: BodyResult) -> None:
    assert end_of(stopped(LOST), body) is None


@pytest.mark.parametrize("stop", [HELD, TIMED_OUT])
@pytest.mark.parametrize(
    "body", [BodyResult(value=1), BodyResult(error=BROKEN), BodyResult(error=SIGNAL, disturbed=True)]
)
def test_an_effect_that_waits_for_a_decision_comes_before_what_left_the_body(
    stop: Stop, body: BodyResult
) -> None:
    attempt = stopped(stop)
    attempt.suspended.doubts["charge:7"] = "its policy is to hold"
    command = end_of(attempt, body)
    assert command is not None
    assert (command.outcome, command.state) == (OUTCOME.HELD, RunState.HELD)
    assert command.holds == ("charge:7",)
    assert command.error is not None
    assert "its policy is to hold" in command.error.message


@pytest.mark.parametrize(
    ("retry", "errors", "state"),
    [
        (Retry(max_attempts=3), 1, RunState.PENDING),
        (Retry(max_attempts=3), 2, RunState.FAILED),
        (Retry(max_attempts=1), 0, RunState.FAILED),
        (Retry(max_attempts=9, give_up_on=(ValueError,)), 0, RunState.FAILED),
        (Retry(max_attempts=9, give_up_on=(KeyError,)), 0, RunState.PENDING),
    ],
)
def test_the_declared_retry_says_whether_it_was_the_last(retry: Retry, errors: int, state: RunState) -> None:
    command = end_of(stopped(OVER, errors=errors, task=Task(retry=retry)), BodyResult(error=BROKEN))
    assert command is not None
    assert command.state is state


def test_a_result_that_can_not_be_kept_is_a_failure_and_no_success() -> None:
    for value in (object(), "x" * 1000):
        command = end_of(stopped(OVER), BodyResult(value=value))
        assert command is not None
        assert command.state is RunState.FAILED
        assert command.error is not None
        assert command.error.type.endswith("EncodingError")


STOPPED = BodyResult(error=SIGNAL, disturbed=True)
PARKED = Parked(wait=c.Wait(MarkKind.TIMER, "first"))


@pytest.mark.parametrize(
    ("stop", "delay", "error"),
    [
        (Releasing(), 0, None),
        (RELEASED, 0, None),
        (Released("with a text"), 0, None),
        (MustReplay(), 0, None),
        (HELD, 0, None),  # Its call has had its answer since.
        (UNABLE, 5, "effectlog.AttemptOver"),
        (Postponed("busy", back_in=1), 5, "effectlog.AttemptOver"),
        (Postponed("busy", back_in=60), 60, "effectlog.AttemptOver"),
        (UnreadableHere("unknown class", back_in=20), 20, UNREADABLE_HERE),
    ],
)
def test_the_kind_of_stop_decides_when_a_run_returns(stop: Stop, delay: float, error: str | None) -> None:
    command = end_of(stopped(stop), STOPPED)
    assert (command.outcome, command.state) == (OUTCOME.RELEASED, RunState.PENDING)
    assert (command.delay, command.error and command.error.type) == (delay, error)


@pytest.mark.parametrize("first", [OVER, CANCELLED, TIMED_OUT, PARKED, HELD, RELEASED, UNABLE])
def test_only_a_lost_lease_replaces_the_first_stop(first: Stop) -> None:
    later = NoCodec("later"), Parked(wait=c.Wait(MarkKind.TIMER, "later")), Releasing(), Cancelled("later")
    attempt = stopped(first, *later)
    assert attempt.stop is first
    assert attempt.body.interrupted  # The cancellation still reaches the body.
    attempt.end(Lost("first"))
    attempt.end(Lost("later"))
    assert attempt.stop == Lost("first", in_time=True)


def test_a_release_that_waits_for_requests_gives_way_to_any_stop_but_the_end_of_the_body() -> None:
    assert stopped(Releasing(), OVER).stop == Releasing()
    assert end_of(stopped(Releasing(), PARKED), STOPPED).wait is PARKED.wait


@pytest.mark.parametrize("earlier", [(), (TIMED_OUT,), (PARKED,)])
def test_a_held_run_keeps_the_look_up_of_another_effect(earlier: tuple[Stop, ...]) -> None:
    attempt = stopped(*earlier)
    attempt.suspended.open("charge", time.monotonic() + 600)
    attempt.suspended.open("refund")
    attempt.suspended.questions.add("refund")
    attempt.end_suspended("its body ended")
    command = end_of(attempt, STOPPED)
    assert (command.state, command.delay) == (RunState.HELD, pytest.approx(600, abs=120))


def test_a_wait_for_a_child_does_not_replace_the_wait_for_a_look_up() -> None:
    attempt = stopped()
    attempt.suspended.open("charge", time.monotonic() + 600)
    attempt.suspended.open("child", awaited=Awaited(("its run",)))
    attempt.end_suspended("a caller was cancelled")
    attempt.suspended.leave("charge")
    attempt.end_suspended("its body ended")
    assert end_of(attempt, STOPPED).wait.key == "charge"
