"""Logs the end of an attempt that did not succeed.

The line names keys and errors, never values or arguments. For error trackers, the exception is attached on
the first try, for a dead letter, and whenever the error type is new for the run. A patient run logs each
traceback once. A worker has no caller to raise to, so it prints a failed or held run if logging isn't set up.
"""

from __future__ import annotations

import logging
from itertools import dropwhile
from types import TracebackType
from typing import Any

from msgspec.structs import replace

from effectlog._base.error_info import describe, failed_runs, is_final, leaves, with_causes
from effectlog._base.internals.callers import without_our_frames
from effectlog._base.model import WORKER_LOST, AttemptOutcome, ErrorInfo, RunState
from effectlog._base.printable import sentences
from effectlog._base.retry import Retry
from effectlog._base.user_warnings import ALOUD
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.once_marks import joined_keys
from effectlog._core.attempt.stop import InDoubt, Over
from effectlog._core.effects.error_advice import without_advice
from effectlog._core.execution.on_held import as_left_by
from effectlog._core.next_step import Situation, look_first, next_step, why_it_is_held, why_not_to_resume
from effectlog.store import commands as c
from effectlog.store.from_url import store_flag
from effectlog.store.rows import NewRun
from effectlog.store.rules.holds_and_waits import doubts_that_hold
from effectlog.store.rules.undo import happened, is_child

logger = logging.getLogger("effectlog")

_ENDLESS = 1_000_000
"""A ``max_attempts`` this high is effectively unlimited, so log lines omit it."""


def report_end(
    attempt: Attempt, command: c.EndAttempt, moved: c.RunMoved, error: BaseException | None
) -> None:
    """Log how the attempt ended. ``error`` is the exception that the task body raised, if any."""
    if not moved.changed:
        return  # Another process already ended the attempt and logged it.
    by_error = command.outcome is AttemptOutcome.ERROR or isinstance(attempt.stop, Over | InDoubt)
    if command.outcome in (AttemptOutcome.HELD, AttemptOutcome.WAITED) and not by_error:
        report_late_error(attempt, error)
    raised = _raised(error)
    if moved.state is RunState.HELD:
        now = _situation(attempt, command, moved.state)
        # Users' alerts search for these words, as for "is a dead letter".
        held = "held for a decision" if doubts_that_hold(now.effects, asked=bool(now.asked)) else "held"
        logger.warning(
            # Omit the errors' texts, because they may contain a destination's response.
            "effectlog: %s, so run %s is %s. %s",
            *(why_it_is_held(now), _named(attempt), held),
            next_step(now).line(store_flag(attempt.store_name)),
            exc_info=raised if by_error else None,
            extra=attempt.extra | {ALOUD: attempt.host.is_worker},
        )
    elif moved.state is RunState.FAILED:
        # A worker's run may have no caller. A patient one restarts it, and logs the error itself.
        in_patient = attempt.task.is_patient and attempt.host.is_inline_child()
        is_restarted = in_patient and not is_final(command.error)
        has_caller = attempt.task.by_caller and (is_restarted or not attempt.host.is_worker)
        quit_, now = attempt.quit_in(error), _situation(attempt, command, moved.state)
        level = logging.INFO if is_restarted and command.repeats else logging.WARNING
        logger.log(
            level if has_caller and not quit_ else logging.ERROR,
            "effectlog: %s. Run %s has failed%s, and is a dead letter. %s",
            "the task has quit" if quit_ else _why(attempt, command),
            *(_named(attempt), _after_tries(attempt, command)),
            sentences(_why_so_soon(attempt, now), after_failure(now, command.on_dead, attempt.store_name)),
            exc_info=None if has_caller or quit_ else raised,
            extra=_about_error(attempt, command) | {ALOUD: attempt.host.is_worker and not has_caller},
        )
    elif moved.state is RunState.PENDING and command.outcome is AttemptOutcome.HELD:
        line = "effectlog: run %s was answered while the run was being held, so it resumes at once"
        logger.info(line, _named(attempt), extra=attempt.extra)
    elif moved.state is RunState.PENDING and command.outcome is not AttemptOutcome.WAITED and command.error:
        released = command.outcome is AttemptOutcome.RELEASED  # Nothing is wrong with the task.
        logger.log(
            logging.INFO if command.repeats else logging.WARNING,  # An error tracker counts each warning.
            "effectlog: %s. Run %s is tried again in %.1f s (%s)",
            *(_why(attempt, command), _named(attempt), command.delay),
            "this uses up no try" if released else _next_try(attempt),
            exc_info=raised if not released and _is_new_error(attempt, command) else None,
            extra=_about_error(attempt, command),
        )


def report_late_error(attempt: Attempt, error: BaseException | None) -> None:
    """Log an error that the body raised after its attempt had ended, because no record shows it."""
    for leaf in leaves(error):
        # A control signal or a cancellation among its causes means that the end itself provoked it.
        if all(isinstance(cause, Exception) for cause in with_causes(leaf)):
            info = describe(leaf)
            logger.warning(
                "effectlog: %s: %s, raised after attempt %s of run %s had ended. That uses up no try; check "
                "whether another attempt would raise it too",
                *(info.type, info.message, attempt.fence.attempt, _named(attempt)),
                exc_info=_raised(leaf),
                extra=attempt.extra,
            )
            return


def _situation(attempt: Attempt, command: c.EndAttempt, state: RunState) -> Situation:
    """Return the run as the command has left it, without a read of the store."""
    effects = as_left_by(command, attempt.journal.values())
    row = replace(attempt.run.row, state=state, error=command.error)
    run = replace(attempt.run, row=row, effects=effects, marks=[*attempt.marks.rows.values()])
    made_runs = attempt.marks.made_runs or any(joined_keys(run.marks))
    return Situation(run, asked=command.asks, restarts=attempt.task.by_caller, made_runs=made_runs)


def after_failure(now: Situation, child: NewRun | None, store_name: str) -> str:
    """Return the next step of a run that has just failed. ``child`` is its undo or its ``on_dead=`` run."""
    row = now.run.row
    if child is not None and is_child(row.id, child.idempotency_key):
        now = replace(now, undo=child.id)
    elif child is not None:
        now = replace(now, handled=f"Run {child.id} of {child.task} handles the failure")
    # Only the store has what its relatives have done, and the marks that its last attempt has written.
    related = now.run.parent_id or now.made_runs or failed_runs(row.error) or _went_on(now)
    step = look_first(row.id) if related and not (now.undo and now.may_be_applied) else next_step(now)
    return step.line(store_flag(store_name))


def _went_on(now: Situation) -> bool:
    """Whether an effect, such as a refund, was begun and applied after another had failed."""
    rest = [*dropwhile(lambda one: one.settled_for_good, now.effects)]  # The order decides at equal times.
    failed_at = min((one.finished_at or 0.0 for one in rest if not one.settled_for_good), default=0.0)
    return any(happened(one) and one.started_at >= failed_at for one in rest)


def _named(attempt: Attempt) -> str:
    key = attempt.run.idempotency_key
    return f"{attempt.run_id} of {attempt.task.name}" + ("" if key is None else f" for {key!r}")


def _next_try(attempt: Attempt) -> str:
    """Count the errors towards their limit. The attempt's number would also count waits and holds."""
    most = attempt.task.retry.max_attempts
    return f"try {attempt.run.row.errors + 2}" + ("" if most >= _ENDLESS else f" of {most}")


def _after_tries(attempt: Attempt, command: c.EndAttempt) -> str:
    tries, crashed = attempt.run.row.errors + 1, command.error and command.error.type == WORKER_LOST
    return "" if crashed or tries == 1 else f" after {tries} tries"


def _why_so_soon(attempt: Attempt, now: Situation) -> str:
    """Name the cure if a worker has given up early, unless more retries could only do harm."""
    task, cure = attempt.task, 'To outlast an outage, give the task retry="patient"'
    if not attempt.host.is_worker or now.ended_final or why_not_to_resume(now) or _went_on(now):
        return ""
    if task.by_caller:  # The policy of the task that calls an inner run decides.
        return "" if attempt.host.is_inline_child() else f'Under retry="caller", a worker tries once. {cure}'
    is_spent = task.retry == Retry() and task.retry.ends_after_error(attempt.run.row.errors + 1)
    return f"The default retries last three seconds. {cure}" if is_spent else ""


def _is_new_error(attempt: Attempt, command: c.EndAttempt) -> bool:
    """Whether this is the first try, or the error is new for this run."""
    if attempt.task.is_patient:  # In a day, a deploy may bring another bug with the same type.
        return not command.repeats
    before = {earlier.error.type for earlier in attempt.run.attempts if earlier.error is not None}
    return attempt.run.row.errors == 0 or command.error is None or command.error.type not in before


def _raised(
    error: BaseException | None,
) -> tuple[type[BaseException], BaseException, TracebackType | None] | None:
    return None if error is None else (type(error), error, without_our_frames(error) or error.__traceback__)


def _why(attempt: Attempt, command: c.EndAttempt) -> str:
    failed, error = _failed_effect(attempt, command), command.error or ErrorInfo("an error", "")
    where = "" if failed is None else f"effect {failed!r} raised "
    return f"{where}{error.type}: {error.message}".rstrip(".: ")


def _failed_effect(attempt: Attempt, command: c.EndAttempt) -> str | None:
    """Return the key of the effect whose error ended the attempt."""
    ended_with, mine = command.error, attempt.fence.attempt
    for effect in attempt.journal.values():
        error = effect.error if effect.attempt == mine else None
        if error is not None and ended_with is not None and without_advice(error) == ended_with.message:
            return effect.key
    return None


def _about_error(attempt: Attempt, command: c.EndAttempt) -> dict[str, Any]:
    failed = _failed_effect(attempt, command)
    return attempt.extra if failed is None else {**attempt.extra, "effect_key": failed}
