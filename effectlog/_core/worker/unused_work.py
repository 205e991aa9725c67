"""Warns when a body ends although work is unsent or in doubt, or a record was never used."""

from __future__ import annotations

import contextlib
import logging
from typing import Any

from effectlog._base.error_info import with_causes
from effectlog._base.internals.callers import line_of_idle_retry
from effectlog._base.model import EffectState, MarkKind
from effectlog._base.user_warnings import warn
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.decorators.registry import is_alert
from effectlog.errors import RunFailed
from effectlog.store.from_url import store_flag
from effectlog.store.rules.holds_and_waits import doubts_that_hold

logger = logging.getLogger("effectlog")

_MOST_NAMED = 5
"""The maximum number of effects named in one warning."""


def report_unused_work(attempt: Attempt, value: object) -> None:
    """Check an attempt whose body has returned ``value``, and whose calls have all ended."""
    _report_left_behind(attempt)
    earlier = attempt.journal.earlier_steps
    is_reported = earlier is not None and earlier.reported  # Its other way explains what it has left out.
    if not is_reported:
        _report_unclaimed(attempt)
    _report_caught_doubts(attempt)
    if attempt.errors.refusals is not None:
        _report_caught_refusals(attempt)
    if attempt.task.key is not None and attempt.journal and _is_false(value):
        _report_false(attempt, isinstance(value, tuple) and value[0])
    if attempt.marks.rows:
        if not is_reported:
            _report_unused_marks(attempt)
        _report_unused_signals(attempt)


def report_celery_retry(attempt: Attempt, error: BaseException) -> None:
    """Warn if the body has ended over Celery's ``retry()``, which finds its message by thread."""
    for line in filter(None, map(line_of_idle_retry, with_causes(error))):
        if attempt.runtime.is_first("Celery's retry", line):
            warn(
                f"Celery's retry() scheduled nothing, because task {attempt.task.name} doesn't run on "
                'Celery\'s thread. Give the durable task retry="caller", let it raise its error, and call '
                "retry() in a Celery task that calls it",
                line,
                **attempt.extra,
            )


def report_kept_failures(attempt: Attempt, error: BaseException) -> None:
    """Warn if the body fails over an inner run's old error, which it has raised or, as a batch, counted."""
    failed = {one.run_id for one in with_causes(error) if isinstance(one, RunFailed)}
    of_effect = attempt.errors.refusals is not None and attempt.errors.refusals.ending
    for what, task, run_id in attempt.errors.kept_failures:
        if run_id in failed or not (failed or of_effect):
            warn_of_kept_failure(attempt, what, task, run_id)


def warn_of_kept_failure(attempt: Attempt, what: str, task: str, run_id: str) -> None:
    if attempt.runtime.is_first("kept failure", attempt.task.name, task):
        warn(
            f"{what} in run {attempt.run_id} doesn't restart the failed run {run_id}, and raises its old error: "
            "the calling run has waited for that failure, or has recorded something after it, even in "
            "concurrent code. Call the task from outside this run",
            attempt.task.function,
            **attempt.extra,
        )


def _report_left_behind(attempt: Attempt) -> None:
    """Warn about effects that were never sent because the body ended without waiting for them."""
    if attempt.body.cut_off:
        warn(
            f"task {attempt.task.name} (run {attempt.run_id}, attempt {attempt.fence.attempt}) ended before "
            f"effect {', '.join(sorted(attempt.body.cut_off))} could begin, so nothing was sent; wait for or "
            "cancel the task or thread that calls the effect",
            attempt.task.function,
            **attempt.extra,
        )


def _report_caught_doubts(attempt: Attempt) -> None:
    """Warn if the run is about to succeed with a doubt, to which no later attempt will apply its policy."""
    caught = [effect for effect in attempt.journal.values() if effect.unsettled and effect.error is not None]
    if not caught or doubts_that_hold(attempt.journal.values(), asked=False):
        return
    if attempt.runtime.is_first("caught doubt", attempt.task.name):
        warn(
            f"run {attempt.run_id} of task {attempt.task.name} returned while effect {caught[0].key!r} is in "
            f"doubt after an error, so it is not tried again; 'effectlog doubts{store_flag(attempt.store_name)}' "
            "lists such effects. Catch the error outside the task, or declare it in final= or not_applied=",
            attempt.task.function,
            **attempt.extra,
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
        if (
            keyed
            and not followed
            and attempt.runtime.is_first("caught refusal", attempt.task.name, effect.name)
        ):
            cure = "Catch the error outside the task, or declare it in final= if the effect may be skipped"
            warn(f"{problem}. {cure}", attempt.task.function, **attempt.extra)


def _report_false(attempt: Attempt, false: bool | None) -> None:
    """Warn if a plain call passes on its last effect's False, as when that function catches its errors."""
    task, effect = attempt.task, list(attempt.journal.values())[-1]
    last = attempt.journal.unstored.get(effect.key)
    with contextlib.suppress(Exception):  # The effect may have no result that this process can read.
        last = attempt.runtime.codec.decode(effect.result or b"")
    if _is_false(last) and attempt.runtime.is_first("returned False", task.name):
        warn(
            f"run {attempt.run_id} of task {task.name} returned {false}, as its effect did. That is a "
            f"success, so every later call with its key gets {false} and sends nothing. If {false} reports a "
            "failure, raise the error, and catch it outside the task",
            task.function,
            **attempt.extra,
        )


def _is_false(value: Any) -> bool:
    """Whether the value is False, ``(False, reason)`` or ``(None, error)``."""
    if not issubclass(type(value), tuple) or not value[1:]:  # ``isinstance`` would use a stand-in.
        return value is False
    reasons = str | Exception | None if value[0] is False else Exception if value[0] is None else ()
    return issubclass(type(value[1]), reasons)


def _report_unused_marks(attempt: Attempt) -> None:
    """Warn about recorded timers and facts that this attempt didn't use, which suggests a renamed key."""
    left = [f"{mark.kind} {mark.key!r}" for mark in attempt.marks.not_reached(MarkKind.TIMER, MarkKind.FACT)]
    if left:
        warn(
            f"run {attempt.run_id}, attempt {attempt.fence.attempt} of task {attempt.task.name} did not ask "
            f"for what an earlier attempt recorded: {', '.join(left)}; a renamed key is a new wait, and "
            "starts from the beginning",
            attempt.task.function,
            **attempt.extra,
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


def _report_unclaimed(attempt: Attempt) -> None:
    """Warn of recorded effects that this attempt did not call: the code may have changed."""
    if attempt.journal.keys() <= attempt.calls.called:
        return
    alerts = set(filter(is_alert, {effect.name for effect in attempt.journal.values()}))
    steps = [effect for effect in attempt.journal.values() if effect.name not in alerts]
    latest = max(reversed(steps), key=lambda effect: (effect.attempt, effect.started_at), default=None)
    left = [
        effect
        for effect in steps
        if effect.key not in attempt.calls.called
        # An unsent effect that another has followed may be the part of a fail-over that wasn't needed.
        and (
            effect.state is not EffectState.FAILED
            or (not attempt.task.ignore if effect.final else effect is latest)
        )
    ]
    if not left:
        return
    new = [effect for effect in attempt.journal.values() if effect.attempt == attempt.fence.attempt]
    parts = []
    for effect in left[:_MOST_NAMED]:
        part = f"{effect.key!r} ({effect.name})"
        if effect.state is EffectState.FAILED and not effect.final:
            part += ", which stays unsent"
        for other in new:
            # Different arguments mean a different operation, not a changed key.
            same = (other.name, other.fingerprints) == (effect.name, effect.fingerprints)
            if same and effect.state is not EffectState.FAILED:
                part += f", while the same call was sent as {other.key!r}, which may be a duplicate"
                break
        parts.append(part)
    if len(left) > _MOST_NAMED:
        parts.append(f"and {len(left) - _MOST_NAMED:,} more")
    warn(
        f"run {attempt.run_id}, attempt {attempt.fence.attempt} of task {attempt.task.name} did not call "
        f"effects that an earlier attempt recorded: {'; '.join(parts)}. If their keys were changed, check "
        "the destination for duplicates, and restore the keys for the runs that exist. If the task has "
        "taken another branch, check its result, which leaves those effects out",
        attempt.task.function,
        **attempt.extra,
    )
