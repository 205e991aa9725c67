"""Notes that an effect has written into its argument, and asks a person at its replay, which skips that.

The write itself is never stored or redone, because it may hold a secret.
"""

from __future__ import annotations

from contextlib import suppress

from effectlog._base.model import MarkKind
from effectlog._core.effects.approvals import approved_without, ask_about_step
from effectlog._core.effects.call_state import CallState
from effectlog._core.effects.determinism.detours import WRITES, about_writes
from effectlog.codec import fingerprint
from effectlog.codec.classes import ATOMS
from effectlog.codec.orm_rows import WatchedRows
from effectlog.codec.snapshots import Snapshot, snapshot
from effectlog.errors import EffectRejected, EncodingError
from effectlog.store import mark_forms as forms
from effectlog.store.rows import EffectRow


def watch(state: CallState) -> None:
    """Remember the mutable arguments before a request."""
    if not state.attempt.task.only_sends:  # There, no code follows the effect.
        with suppress(Exception):  # The request is recorded as started, so it must be made.
            values = ((name, state.call.arguments[name]) for name in state.call.fingerprints)
            state.watched = {
                name: snapshot(one) or WatchedRows(one) for name, one in values if type(one) not in ATOMS
            }


def notes(state: CallState) -> list[tuple[MarkKind, str]]:
    """Return a note for each argument that has changed since ``watch``. Store them ahead of the outcome."""
    watched, state.watched = state.watched or {}, None
    names = (name for name, before in watched.items() if _has_changed(state, name, before))
    return [forms.WRITES.id(name, state.attempt.journal[state.call.key].name) for name in names]


def _has_changed(state: CallState, name: str, before: Snapshot | WatchedRows) -> bool:
    try:
        value, recorded = state.call.arguments[name], state.call.fingerprints[name]
        if isinstance(before, list):
            return snapshot(value) != before and fingerprint(value) != recorded
        return before.has_unsaved() or (not before.mapped and fingerprint(value) != recorded)
    except Exception as error:  # The caller must get the outcome, whatever happens here.
        return isinstance(error, EncodingError)  # The argument had a fingerprint before.


def check_replay(state: CallState, effect: EffectRow) -> None:
    """Hold the run if the effect wrote into an argument in an earlier attempt, unless a person has agreed."""
    attempt, key = state.attempt, WRITES + effect.name
    if not attempt.marks.rows:
        return
    marks = {
        name: attempt.marks.rows.get(forms.WRITES.id(name, effect.name)) for name in state.call.fingerprints
    }
    names = [name for name, mark in marks.items() if mark and mark.at]  # This attempt's notes have no time.
    if not names or approved_without(attempt, key):
        return
    detour = about_writes(effect.name, names)
    try:
        ask_about_step(attempt, key, effect.name, f"a replay without {detour.missed}", detour)
    except EffectRejected as rejected:
        problem = (
            f"{rejected.by} has not let run {attempt.run_id} go on without {detour.missed}. The run "
            "has failed without an undo, and its completed effects stay applied. Finish it by hand"
        )
        # A handler could start a fallback for an effect that has been applied.
        raise attempt.misuse(EffectRejected(problem, **vars(rejected)), undoes=False) from None
