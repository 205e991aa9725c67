"""Decides whether a run is retried after ``effects/not_resent.py`` has stopped the resend of an effect."""

from __future__ import annotations

from typing import NamedTuple

from effectlog._base.error_info import leaves, passed_on, with_causes
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.effects.determinism.fallbacks import is_time_limit, raisers
from effectlog._core.effects.determinism.harmless import is_alert

_MOST_ERRORS = 10
"""The errors after which a task that only catches the stop ends too: about eight minutes if it is patient."""


class Stop(NamedTuple):
    """What replaces a retry that would only meet the same stop."""

    fails: bool = False
    holds: tuple[str, ...] = ()


def _stopped(attempt: Attempt) -> tuple[str, ...]:
    """Return the keys of the effects that this attempt has found stopped, and that are still in doubt."""
    return tuple(key for key in sorted(attempt.errors.not_resent) if attempt.journal[key].unsettled)


def cancelled(attempt: Attempt) -> tuple[str, ...]:
    """Return those of them whose callers were cancelled, and that the task hasn't gone on from."""
    return tuple(key for key in _stopped(attempt) if key in attempt.calls.given_up)


def stop_by(attempt: Attempt, error: BaseException) -> Stop:
    """Decide whether the error that ends the attempt ends the run too."""
    if not (keys := _stopped(attempt)):
        return Stop()
    if any(map(is_time_limit, passed_on([error], context=True))) and (cut_off := cancelled(attempt)):
        return Stop(holds=cut_off)
    only_stops = raisers(attempt, with_causes(error)) <= {*keys}
    # An alert's error may have replaced that of the effect that it reports, which a retry would send.
    own = {key for key in keys if only_stops or not is_alert(attempt.marks.rows, attempt.journal[key])}
    # A group's refused item stays replayed as long as a later item, which may have replaced it, is in doubt.
    lasting = own.union(attempt.errors.caught.recorded if attempt.errors.caught else ())
    behind = [raisers(attempt, passed_on([leaf], context=True)) for leaf in leaves(error)]
    is_raised = all(found and found <= lasting for found in behind) and any(map(own.intersection, behind))
    is_replayed = any(attempt.errors.not_resent[key] for key in keys)
    # A task that catches the error may fail for it, or for an outage of something else that soon ends.
    is_idle = is_replayed and only_stops and attempt.run.row.errors + 1 >= _MOST_ERRORS
    if not (is_raised or is_idle):
        return Stop()
    raised = tuple(key for key in keys if any(key in found for found in behind))
    return Stop(holds=raised or keys) if attempt.task.is_patient else Stop(fails=True)
