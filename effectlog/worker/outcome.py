"""Decides how an attempt ended, and builds the command that records the end.

The decision uses the attempt's own state too, because user code may swallow or wrap exceptions.
"""

from __future__ import annotations

import inspect
import logging
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from effectlog.attempt.stop_reason import StopReason
from effectlog.clients.retry_after import retry_delay_of, slow_down_delay_of
from effectlog.error_info import MESSAGE_LIMIT, describe, storable
from effectlog.errors import (
    ConfigurationError,
    DecodingError,
    EffectFailed,
    EffectLogControl,
    EffectRejected,
    EncodingError,
    RunCancelled,
    RunFailed,
    StoreError,
    StoreTrouble,
)
from effectlog.keys import new_run_id
from effectlog.model import (
    DAMAGED,
    SHUT_OUT,
    TRANSACTION_LOST,
    UNFIT_SIGNAL,
    UNREADABLE_HERE,
    WORKER_LOST,
    AttemptOutcome,
    ErrorInfo,
    MarkKind,
    Policy,
    RunState,
)
from effectlog.store import commands as c
from effectlog.store.rows import NewRun
from effectlog.user_warnings import warn
from effectlog.worker.own_transaction import lock_ends_with_body, shut_out_by

if TYPE_CHECKING:
    from collections.abc import Iterator

    from effectlog.attempt.attempt import Attempt
    from effectlog.codec import Codec
    from effectlog.decorators.spec import TaskSpec
    from effectlog.store.rows import StoredRun


logger = logging.getLogger("effectlog")

MAX_DEPTH = 100
"""The maximum length of a chain of runs in which each run creates the next."""
_MOST_NAMED = 5
"""The maximum number of effects named in one warning."""
GIVE_BACK_DELAY = 5.0
"""Seconds until a run that this process couldn't continue becomes due again."""
LOSSES_OF_THE_STORE = 3
"""How many consecutive attempts may lose an effect's database connection before it counts as a task error."""


class BodyResult(Struct, frozen=True):
    """The body's return value or exception. ``disturbed``: it was interrupted or had a call refused."""

    value: Any = None
    error: BaseException | None = None
    disturbed: bool = False


def end_of(attempt: Attempt, body: BodyResult) -> c.EndAttempt | None:
    """Return the command that ends this attempt, or None if the attempt has lost its run."""
    stop_reason = attempt.stop_reason
    if stop_reason is StopReason.LOST:
        return None
    if _is_held(attempt):
        holds, asks = dict(attempt.resting.doubts), tuple(sorted(attempt.resting.questions))
        reasons = _hold_reasons(holds | dict.fromkeys(asks, "it waits for an approval"))
        return _end(
            attempt,
            AttemptOutcome.HELD,
            RunState.HELD,
            holds=tuple(holds),
            asks=asks,
            error=reasons,
            delay=attempt.waits.look_up_in,
        )
    if stop_reason is StopReason.WAITING and attempt.waits.parked is not None:
        return _end(
            attempt,
            AttemptOutcome.WAITED,
            RunState.WAITING,
            wait=attempt.waits.parked,
            error=attempt.waits.why,
            got_on=attempt.waits.recorded or _recorded_effects(attempt),
        )
    left = [] if body.error is None else list(_leaves(body.error))
    if (shut_out := shut_out_by(attempt, left)) is not None:
        if not lock_ends_with_body(attempt, [shut_out, *left]):
            return _end(attempt, AttemptOutcome.RELEASED, RunState.PENDING)
        told = replace(describe(shut_out), type=SHUT_OUT)
        if attempt.run.ended_in_a_row(SHUT_OUT):
            return _after_error(attempt, told, AttemptOutcome.ERROR, give_up=False)
        # Don't blame the task the first time: another caller's transaction may have just ended.
        return _end(attempt, AttemptOutcome.RELEASED, RunState.PENDING, error=told)
    undisturbed = body.error is None and not body.disturbed
    if stop_reason in (None, StopReason.OVER) or undisturbed:
        return _end_by_body(attempt, body)
    reason = ErrorInfo("effectlog.AttemptOver", storable(attempt.reason))
    if stop_reason is StopReason.CANCELLED:
        return _end(attempt, AttemptOutcome.CANCELLED, RunState.CANCELLED)
    if stop_reason in (StopReason.RELEASED, StopReason.RELEASING, StopReason.UNABLE):
        if stop_reason is StopReason.UNABLE and attempt.unreadable_here:
            reason = ErrorInfo(UNREADABLE_HERE, reason.message)
        delay = 0.0 if attempt.reason == str(stop_reason) else max(GIVE_BACK_DELAY, attempt.back_in)
        delay = max(delay, attempt.not_before - time.monotonic())
        error = reason if delay else None
        return _end(attempt, AttemptOutcome.RELEASED, RunState.PENDING, error=error, delay=delay)
    message = f"attempt {attempt.fence.attempt} took longer than timeout={attempt.task.timeout:g} s"
    if attempt.paused_for:
        message += f", apart from {attempt.paused_for:.1f} s for which its process was suspended"
    timeout = ErrorInfo("TimeoutError", message)
    return _after_error(attempt, timeout, AttemptOutcome.TIMED_OUT, give_up=False)


def _is_held(attempt: Attempt) -> bool:
    """Whether an unfinished call needs a person's decision. If so, any error from the body came later."""
    left = attempt.resting.doubts or attempt.resting.questions
    return bool(left) and attempt.stop_reason in (StopReason.HELD, StopReason.WAITING, StopReason.TIMED_OUT)


def _recorded_effects(attempt: Attempt) -> bool:
    """Whether an effect completed or failed permanently in this attempt."""
    mine = attempt.fence.attempt
    return any(effect.attempt == mine and effect.settled_for_good for effect in attempt.journal.values())


def _end_by_body(attempt: Attempt, body: BodyResult) -> c.EndAttempt:
    error = body.error or _forgotten_effects(attempt)
    if error is None:
        return _success(attempt, body.value)
    if all(isinstance(leaf, StoreError) and attempt.engine.owns_error(leaf) for leaf in _leaves(error)):
        return _after_store_trouble(attempt, error)
    if attempt.waits.slowed and (pause := slow_down_delay_of(error)) and not _waits_for_a_person(attempt):
        # The next attempt waits for the destination's rate limit like any other caller.
        return _end(attempt, AttemptOutcome.RELEASED, RunState.PENDING, error=describe(error), delay=pause)
    if (unfit := attempt.waits.unfit) is not None and unfit is error:
        # A retry would read the same unusable signal, but an operator can send a new value.
        told = replace(describe(unfit), type=UNFIT_SIGNAL)
        return _after_error(attempt, told, AttemptOutcome.ERROR, give_up=True)
    pointless: tuple[type[BaseException], ...] = (
        EffectFailed,
        EffectRejected,
        RunFailed,
        RunCancelled,
        *attempt.task.retry.give_up_on,
    )
    give_up = any(isinstance(leaf, pointless) or _is_unstorable(leaf) for leaf in (error, *_leaves(error)))
    return _after_error(
        attempt, describe(error), AttemptOutcome.ERROR, give_up=give_up, not_within=retry_delay_of(error)
    )


def _waits_for_a_person(attempt: Attempt) -> bool:
    """Whether an effect is in doubt and must not be resent, so that an operator should be notified now."""
    return any(effect.unsettled and effect.policy is Policy.HOLD for effect in attempt.journal.values())


def _after_store_trouble(attempt: Attempt, error: BaseException) -> c.EndAttempt:
    """Release the run after a store error, without using up one of the task's attempts.

    If consecutive transactions lose their connection, the effect is the likely cause and the attempt counts.
    """
    told = describe(error)
    if any(getattr(leaf, "reason", None) is StoreTrouble.TRANSACTION_LOST for leaf in _leaves(error)):
        told = ErrorInfo(TRANSACTION_LOST, told.message, told.traceback)
        if attempt.run.ended_in_a_row(TRANSACTION_LOST) >= LOSSES_OF_THE_STORE:
            return _after_error(attempt, told, AttemptOutcome.ERROR, give_up=False)
    return _end(attempt, AttemptOutcome.RELEASED, RunState.PENDING, error=told, delay=GIVE_BACK_DELAY)


def _is_unstorable(error: BaseException) -> bool:
    """Whether an effect completed but its result can't be stored, so a retry would fail the same way."""
    return isinstance(error, EncodingError) and error.effect_key is not None


def _forgotten_effects(attempt: Attempt) -> ConfigurationError | None:
    names = sorted(
        {
            name
            for name, coroutine in list(attempt.unawaited.values())
            # A coroutine that was closed, or cancelled before it started, was not forgotten.
            if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED
        }
    )
    if not names:
        return None
    return ConfigurationError(
        f"task {attempt.task.name} called {', '.join(names)} without awaiting it, so it never ran; "
        f"{_how_to_wait(names[0], attempt.task)}"
    )


def _how_to_wait(name: str, task: TaskSpec) -> str:
    """Return advice for fixing a call that wasn't awaited. For a wait, ``name`` includes the arguments."""
    call = name if name.endswith(")") else f"{name}(...)"
    if task.is_async:
        return f"write 'await {call}'"
    if call == name and call.startswith("sleep"):
        return f"a task without 'async' can't await: write 'blocking.{call}' with 'from effectlog import blocking'"
    return f"only a task with 'async def' can write 'await {call}'"


def _success(attempt: Attempt, value: Any) -> c.EndAttempt:
    try:
        what = f"the result of task {attempt.task.name} takes"
        data = attempt.runtime.stored(value, what, path="result")
    except EncodingError as error:
        # Running again would replay every effect and fail here again.
        return _after_error(attempt, describe(error), AttemptOutcome.ERROR, give_up=True)
    return _end(attempt, AttemptOutcome.SUCCEEDED, RunState.SUCCEEDED, result=data)


def _after_error(
    attempt: Attempt, error: ErrorInfo, outcome: AttemptOutcome, *, give_up: bool, not_within: float = 0.0
) -> c.EndAttempt:
    errors = attempt.run.row.errors + 1
    retry = attempt.task.retry
    if give_up or retry.ends_after_error(errors):
        return _end(
            attempt,
            outcome,
            RunState.FAILED,
            error=error,
            on_dead=dead_letter_run(attempt.task, attempt.run, error, attempt.runtime.codec),
        )
    delay = retry.delay_after(errors, not_within)
    side_by_side = attempt.waits.side_by_side and len(attempt.called) > 1
    return _end(attempt, outcome, RunState.PENDING, error=error, delay=delay, side_by_side=side_by_side)


def _hold_reasons(holds: dict[str, str]) -> ErrorInfo:
    reasons = "; ".join(f"effect {key!r}: {reason}" for key, reason in holds.items())
    return ErrorInfo("effectlog.EffectHeld", storable(reasons[:MESSAGE_LIMIT]))


def _end(attempt: Attempt, outcome: AttemptOutcome, state: RunState, **more: Any) -> c.EndAttempt:
    return c.EndAttempt(attempt.fence, outcome, state, **more)


def unreadable_arguments(attempt: Attempt, error: DecodingError | TypeError) -> c.EndAttempt:
    """Make the run a dead letter because this process can't use its stored arguments."""
    return _after_error(attempt, describe(error), AttemptOutcome.ERROR, give_up=True)


def damaged(attempt: Attempt, damage: str) -> c.EndAttempt:
    """Fail a run that has unreadable records, because executing it could resend completed effects."""
    error = ErrorInfo(DAMAGED, storable(damage))
    return _after_error(attempt, error, AttemptOutcome.ERROR, give_up=True)


def broken(attempt: Attempt, error: Exception) -> c.EndAttempt:
    """End an attempt after an unexpected failure outside the task body. The failure counts as an error."""
    return _after_error(attempt, describe(error), AttemptOutcome.ERROR, give_up=False)


def crashed_too_often(attempt: Attempt) -> c.EndAttempt:
    """Fail a run that reached its crash limit but was taken over by a worker that didn't know the limit."""
    crashes = attempt.run.row.crashes
    error = ErrorInfo(WORKER_LOST, f"worker lost: {crashes} attempt(s) did not end by themselves")
    return _after_error(attempt, error, AttemptOutcome.ERROR, give_up=True)


def dead_letter_run(task: TaskSpec, run: StoredRun, error: ErrorInfo, codec: Codec) -> NewRun | None:
    """Build the task's ``on_dead`` run, which is created in the transaction that fails the original run."""
    if task.on_dead is None:
        return None
    if run.depth >= MAX_DEPTH:
        logger.error(
            "effectlog: run %s ends a chain of %s runs, so no run of %s is made",
            run.row.id,
            MAX_DEPTH,
            task.on_dead,
            extra={"run_id": run.row.id, "task": run.row.task, "attempt": run.row.attempt},
        )
        return None
    text = f"{error.type}: {error.message}"
    return NewRun(
        id=new_run_id(),
        task=task.on_dead,
        args=codec.encode({"run_id": run.row.id, "error": text}),
        scope=f"task:{task.on_dead}",
        idempotency_key=f"dead:{run.row.id}:{run.row.attempt}",
        parent_id=run.row.id,
        depth=run.depth + 1,
        correlation_id=run.correlation_id,
        trace=next((attempt.trace for attempt in run.attempts[-1:]), None) or run.trace,
    )


def is_control(error: BaseException | None) -> bool:
    """Whether the exception is an ``EffectLogControl``, or is a group that contains one."""
    return error is not None and any(isinstance(leaf, EffectLogControl) for leaf in _leaves(error))


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaves(inner)
    else:
        yield error


def report_left_behind(attempt: Attempt) -> None:
    """Warn about effects that were never sent because the body ended without waiting for them."""
    if attempt.cut_off:
        warn(
            f"task {attempt.task.name} (run {attempt.run_id}, attempt {attempt.fence.attempt}) ended before "
            f"effect {', '.join(sorted(attempt.cut_off))} could begin, so nothing was sent; wait for or "
            "cancel the task or thread that calls the effect",
            attempt.task.function,
            **attempt.extra,
        )


def report_unused_marks(attempt: Attempt) -> None:
    """Warn about recorded timers and facts that this attempt didn't use, which suggests a renamed key."""
    left = [f"{mark.kind} {mark.key!r}" for mark in attempt.waits.not_reached(MarkKind.TIMER, MarkKind.FACT)]
    if left:
        warn(
            f"run {attempt.run_id}, attempt {attempt.fence.attempt} of task {attempt.task.name} did not ask "
            f"for what an earlier attempt recorded: {', '.join(left)}; a renamed key is a new wait, and "
            "starts from the beginning",
            attempt.task.function,
            **attempt.extra,
        )


def report_unused_signals(attempt: Attempt) -> None:
    """Warn about signals that the run never waited for, so that a mistyped key is noticed."""
    for mark in attempt.waits.not_reached(MarkKind.SIGNAL):
        logger.warning(
            "effectlog: run %s of %s has ended and never asked for signal %r, which %s sent",
            attempt.run_id,
            attempt.task.name,
            mark.key,
            mark.by,
            extra=attempt.extra,
        )


def report_unclaimed(attempt: Attempt) -> None:
    """Warn of recorded effects that this attempt did not call: the code may have changed."""
    left = [effect for key, effect in attempt.journal.items() if key not in attempt.called]
    if not left:
        return
    new = [effect for effect in attempt.journal.values() if effect.attempt == attempt.fence.attempt]
    parts = []
    for effect in left[:_MOST_NAMED]:
        part = f"{effect.key!r} ({effect.name})"
        for other in new:
            # Different arguments mean a different operation, not a changed key template.
            if (other.name, other.fingerprints) == (effect.name, effect.fingerprints):
                part += (
                    f", while the same effect was requested as {other.key!r}: a changed key template makes a "
                    f"second operation"
                )
                break
        parts.append(part)
    if len(left) > _MOST_NAMED:
        parts.append(f"and {len(left) - _MOST_NAMED:,} more")
    warn(
        f"run {attempt.run_id}, attempt {attempt.fence.attempt} of task {attempt.task.name} did not call "
        f"effects that an earlier attempt recorded: {'; '.join(parts)}",
        attempt.task.function,
        **attempt.extra,
    )
