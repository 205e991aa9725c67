"""Stops the resend of an effect that has no key and allows no copy (row 11 of ``error_policy.py``).

The effect stays in doubt, and its error ends the run. A later attempt gets the recorded error, so that it
takes the same branch. That lasts until a person resolves the doubt, or the effect declares a policy or the
error. ``next_step.py`` names these ways on, because they depend on how the run has ended.
"""

from __future__ import annotations

from contextlib import suppress

from effectlog._core.attempt.writes import post_note
from effectlog._core.client_errors.http_status import names_status
from effectlog._core.effects.call_state import CallState
from effectlog._core.effects.determinism.lost_answers import encoded, has_lost_answer
from effectlog._core.effects.error_fields import as_raised
from effectlog._core.effects.settle_doubt import raise_again, resolve
from effectlog.errors import CodecUnavailable
from effectlog.store import mark_forms as forms
from effectlog.store.rows import EffectRow

_WHY = "it had no idempotency key, so a resend could be a copy"
_NO_PROOF = "no proof"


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
