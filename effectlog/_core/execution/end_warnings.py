"""Warns when a body ends although work is unsent or in doubt, or a record was never used."""

from __future__ import annotations

import contextlib
import logging
from typing import Any

from effectlog._base.model import EffectState, MarkKind
from effectlog._base.user_warnings import warn
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.once_marks import joined_keys
from effectlog._core.attempt.stop import Parked
from effectlog._core.effects.determinism.detours import may_ask_to_resend
from effectlog._core.effects.determinism.resends import Resends
from effectlog.store.from_url import store_flag
from effectlog.store.rules.holds_and_waits import doubts_that_hold

logger = logging.getLogger("effectlog")

LONG_JOURNAL = 1000
"""Parking a run with at least this many journal records causes a warning."""


def check_end(attempt: Attempt, value: object, error: BaseException | None) -> None:
    """Check an attempt whose body has returned ``value`` or raised, and whose calls have all ended."""
    if isinstance(attempt.stop, Parked):
        _report_long_journal(attempt)
    elif attempt.body_is_over and error is None:
        _check_return(attempt, value)


def _check_return(attempt: Attempt, value: object) -> None:
    earlier = attempt.journal.earlier_steps
    is_reported = earlier is not None and earlier.reported  # Its other branch explains what it skipped.
    _report_caught_doubts(attempt)
    if attempt.errors.caught is not None:
        _report_caught_refusals(attempt)
    if attempt.answers_calls and attempt.journal and _is_false(value):
        _report_false(attempt)
    if attempt.marks.rows:
        if not is_reported:
            _report_unused_marks(attempt)
        _report_unused_signals(attempt)


def _warn_of_run(code: str, attempt: Attempt, what: str) -> None:
    """Warn in every attempt, because each run needs its own check by a person."""
    where = f"run {attempt.run_id}, attempt {attempt.fence.attempt} of task {attempt.task.name}"
    warn(code, f"{where} {what}", attempt.task.function, **attempt.extra)


def _report_long_journal(attempt: Attempt) -> None:
    if (records := len(attempt.journal) + len(attempt.marks.rows)) >= LONG_JOURNAL:
        problem = (
            f"run {attempt.run_id} of {attempt.task.name} has {records} records, which each wake-up replays"
        )
        cure = "have it enqueue a successor with a run key and then end"
        warn("long-journal", f"{problem}; {cure}", attempt.task.function, **attempt.extra)


def report_replays(attempt: Attempt, resends: Resends, *, has_failed: bool) -> None:
    """Say which of the body's errors its retry gets again, if the body or the run fails over them."""
    for error in resends.kept_failures():
        warn_of_kept_failure(attempt, error.step.what, error.step.name, error.run_id or "")
    asks = "If the retry fails again, a person is asked whether to send it"
    way_on = asks if may_ask_to_resend(attempt) else "If it is still wanted, send it by hand"
    for key, error in resends.replayed.items() if has_failed else ():
        logger.warning(
            "effectlog: %s of run %s is not sent again, even in a retry: the task went on after its "
            "error, and a later step may have replaced it. %s",
            *(error.step.what, attempt.run_id, way_on),
            extra=attempt.extra | {"effect_key": key},
        )


def warn_of_kept_failure(attempt: Attempt, what: str, task: str, run_id: str) -> None:
    attempt.warn_of_task(
        "kept-failure",
        f"{what} in run {attempt.run_id} doesn't restart the failed run {run_id}, and raises its old error. "
        "Call the task from outside this run",
        task,
    )


def _report_caught_doubts(attempt: Attempt) -> None:
    """Warn if the run is about to succeed with a doubt, to which no later attempt will apply its policy."""
    caught = [effect for effect in attempt.journal.values() if effect.unsettled and effect.error is not None]
    if caught and not doubts_that_hold(attempt.journal.values(), asked=False):
        attempt.warn_of_task(
            "caught-doubt",
            f"run {attempt.run_id} of task {attempt.task.name} returned while effect {caught[0].key!r} is in "
            f"doubt after an error, so it is not tried again; 'effectlog doubts{store_flag(attempt.store_name)}' "
            "lists such effects. Catch the error outside the task, or declare a refusal in final=",
        )


def _report_caught_refusals(attempt: Attempt) -> None:
    """Log each effect that a successful run leaves unsent. Warn if that uses up a run key for nothing."""
    followed, keyed = False, attempt.run.idempotency_key is not None
    for effect in reversed(list(attempt.journal.values())):
        followed |= effect.state is EffectState.COMPLETED
        unsent = effect.state is EffectState.FAILED and not effect.final and effect.requests
        if not unsent or effect.key not in attempt.calls.called:
            continue
        problem = (
            f"run {attempt.run_id} of task {attempt.task.name} returned although effect {effect.key!r} was not "
            f"applied, so {'its run key is used up, and ' if keyed else ''}the effect stays unsent"
        )
        replaced = "; a later effect may have replaced it" if followed else ""
        logger.warning("effectlog: %s%s", problem, replaced, extra=attempt.extra | {"effect_key": effect.key})
        if keyed and not followed:
            cure = "Catch the error outside the task, or declare it in final= if the effect may be skipped"
            if attempt.body.jobs is not None:
                cure = f"Read each job's future, so that its error leaves the task. {cure}"
            attempt.warn_of_task("caught-refusal", f"{problem}. {cure}", effect.name)


def _report_false(attempt: Attempt) -> None:
    """Warn if a plain call passes on its last effect's False, as when that function catches its errors."""
    effect = list(attempt.journal.values())[-1]
    last = attempt.journal.unstored.get(effect.key)
    with contextlib.suppress(Exception):  # The effect may have no result that this process can read.
        last = attempt.runtime.codec.decode(effect.result or b"")
    if _is_false(last):
        attempt.warn_of_task(
            "returned-false",
            f"run {attempt.run_id} of task {attempt.task.name} returned False, as its effect did. That is a "
            "success. If False reports a failure, raise the error, and catch it outside the task",
        )


def _is_false(value: Any) -> bool:
    """Whether the value is False or ``(False, reason)``."""
    if not issubclass(type(value), tuple) or not value[1:]:  # ``isinstance`` would use a stand-in.
        return value is False
    return value[0] is False and issubclass(type(value[1]), str | None)


def _report_unused_marks(attempt: Attempt) -> None:
    """Warn about recorded timers and facts that this attempt didn't use, which suggests a renamed key."""
    marks, earlier = attempt.marks.not_reached(MarkKind.TIMER, MarkKind.FACT), attempt.journal.earlier_steps
    if attempt.task.ignore and earlier is not None and not any(earlier.ahead()):
        marks = [mark for mark in marks if not any(joined_keys([mark]))]  # Inner runs that applied nothing.
    if left := [f"{mark.kind} {mark.key!r}" for mark in marks]:
        problem = f"did not ask for what an earlier attempt recorded: {', '.join(left)}"
        _warn_of_run(
            "not-asked", attempt, f"{problem}; a renamed key is a new wait, and starts from the beginning"
        )


def _report_unused_signals(attempt: Attempt) -> None:
    """Warn about signals that the run never waited for, so that a mistyped key is noticed."""
    for mark in attempt.marks.not_reached(MarkKind.SIGNAL):
        logger.warning(
            "effectlog: run %s of %s has ended and never asked for signal %r, which %s sent",
            attempt.run_id,
            attempt.task.name,
            mark.key,
            mark.by,
            extra=attempt.extra,
        )
