"""Stops the resend of an effect that has no key and allows no copy (row 11 of ``error_policy.py``).

The effect stays in doubt, and its error ends the run. A later attempt gets the recorded error, so that it
takes the same branch. That lasts until a person resolves the doubt, or the effect declares a policy or the
error. ``next_step.py`` names these ways on, because they depend on how the run has ended.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from effectlog._base.error_info import leaves, passed_on, with_causes
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.writes import post_note
from effectlog._core.client_errors.http_status import names_status
from effectlog._core.effects.call_state import CallState
from effectlog._core.effects.determinism.fallbacks import is_time_limit, raisers
from effectlog._core.effects.determinism.harmless import is_alert
from effectlog._core.effects.determinism.lost_answers import encoded, has_lost_answer
from effectlog._core.effects.error_fields import as_raised
from effectlog._core.effects.settle_doubt import raise_again, resolve
from effectlog.errors import CodecUnavailable
from effectlog.store import mark_forms as forms
from effectlog.store.rows import EffectRow

_WHY = "it had no idempotency key, so a resend could be a copy"
_NO_PROOF = "no proof"
_MOST_ERRORS = 10
"""The errors after which a task that only catches the stop ends too: about eight minutes if it is patient."""


def note(state: CallState, error: BaseException, *, after_write: bool) -> None:
    """Submit the note that stops a resend, ahead of the request's outcome."""
    attempt, effect, value = state.attempt, state.attempt.journal[state.call.key], None
    if isinstance(error, Exception):
        with suppress(CodecUnavailable):
            value = encoded(state, error)
    after_lost = effect.open_requests > 1 and has_lost_answer(attempt.marks.rows, effect, effect.requests - 1)
    by = _NO_PROOF if after_write or after_lost else None
    post_note(attempt, forms.NOT_RESENT.id(effect.requests, effect.key), value, by)
    attempt.errors.not_resent[effect.key] = False


async def instead_of_resend(state: CallState, effect: EffectRow) -> BaseException | None:
    """Raise the recorded error, or hold the effect.

    If the effect has declared that error since, resolve the doubt instead. Return the error if it is final.
    """
    attempt, spec = state.attempt, state.spec
    mark = attempt.marks.rows[forms.NOT_RESENT.id(effect.requests, effect.key)]
    if mark.value is None:  # A made-up error could start a fallback.
        state.hold(_WHY)
    error = as_raised(mark.value, attempt.runtime.codec, effect.error, state.secrets)
    is_refusal = isinstance(error, spec.not_applied)
    is_final = isinstance(error, spec.final) and not (is_refusal or names_status(spec.not_applied, error))
    if mark.by is None and (is_final or is_refusal):
        await resolve(state, effect, applied=False, by="final=" if is_final else "not_applied=")
        return error if is_final else None
    # A loop that waits for a success would never end. Nor would the restarts by a patient caller.
    if effect.key in attempt.errors.not_resent or (attempt.task.by_caller and attempt.task.is_patient):
        state.hold(_WHY)
    attempt.errors.not_resent[effect.key] = True
    replayed = "effectlog has replayed this error, and has sent nothing."
    return await raise_again(attempt, effect, error, replayed, f"effect {effect.key!r} was not sent again")


# --- The end of the run -------------------------------------------------------------------------------------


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
