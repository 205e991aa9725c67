"""Warns of an effect that writes into its argument, because a replay skips the function and so the write."""

from __future__ import annotations

from contextlib import suppress

from effectlog._base.user_warnings import warn
from effectlog._core.effects.call_state import CallState
from effectlog.codec import fingerprint
from effectlog.codec.orm_rows import WatchedRows
from effectlog.errors import EncodingError


def watch(state: CallState) -> dict[str, WatchedRows]:
    """Return the arguments to check. To save time, only an effect's 1st, 2nd, 4th, 8th... call has any."""
    calls, call = state.attempt.runtime.effect_calls, state.call
    number = calls[call.spec.name] + 1
    if not number & (number - 1) and not state.attempt.task.only_sends:  # There, no code follows the effect.
        with suppress(Exception):  # The request is recorded as started, so it must be made.
            if watched := {name: WatchedRows(call.arguments[name]) for name in call.fingerprints}:
                return watched  # ``check`` counts it, so that a failed request passes its turn on.
    calls[call.spec.name] = number
    return {}


def check(state: CallState, watched: dict[str, WatchedRows]) -> None:
    """Warn if an argument has changed since ``watch``. Call this once the outcome is recorded."""
    attempt, call, effect = state.attempt, state.call, state.spec.name
    attempt.runtime.effect_calls[effect] += bool(watched)
    for name, rows in watched.items():
        if _has_changed(state, name, rows) and attempt.runtime.is_first("written", effect, name):
            warn(
                f"effect {effect} of run {attempt.run_id} changed its argument {name!r}. After a crash, a retry "
                "or a wait, the effect is replayed, and the task goes on without that change. Return the new "
                "value, and assign it in the task. If the task doesn't need it, change a copy",
                call.function,
                **state.extra,
            )


def _has_changed(state: CallState, name: str, rows: WatchedRows) -> bool:
    try:
        value, before = state.call.arguments[name], state.call.fingerprints[name]
        return rows.has_unsaved() or (not rows.mapped and fingerprint(value) != before)
    except Exception as error:  # The caller must get the outcome, whatever happens here.
        return isinstance(error, EncodingError)  # The argument had a fingerprint before.
