"""Records which effects are harmless (rule 1), because a later attempt may run code that lacks them.

A declaration settles it for an alert and for ``IDEMPOTENT``. With ``in_doubt="resend"``, only a request shows
whether the function reads its operation id. So such an effect isn't harmless if a kill has cut it off.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from effectlog._base.model import MarkKind
from effectlog._core.attempt.writes import post_note
from effectlog._core.context import Request
from effectlog._core.decorators.registry import specs_named
from effectlog._core.decorators.spec import EffectSpec
from effectlog._core.effects.call_state import CallState
from effectlog.store import mark_forms as forms
from effectlog.store.rows import EffectRow, MarkRow

type MarkRows = Mapping[tuple[MarkKind, str], MarkRow]
type Named = Callable[[str], list[EffectSpec]]
"""``specs_named`` reads every declaration, so a loop over a journal passes it cached."""
_ALERT = "alert"


def note_declaration(call: CallState) -> None:
    """Submit the mark of an effect that is declared harmless, ahead of its *started* record."""
    if call.spec.is_harmless:
        by = _ALERT if call.spec.replaces_nothing else None
        post_note(call.attempt, forms.HARMLESS.id(0, call.call.key), by=by)


def note_keyless(call: CallState, request: Request, effect: EffectRow) -> None:
    """Submit the mark of an effect that its finished request has shown to be harmless."""
    if not call.spec.is_harmless and is_harmless_so_far(request):
        post_note(call.attempt, forms.HARMLESS.id(effect.requests, effect.key))


def is_harmless_so_far(request: Request) -> bool:
    return bool(request.spec.is_harmless or (request.spec.allows_copies and not request.sends_key))


def is_harmless(marks: MarkRows, effect: EffectRow, named: Named = specs_named) -> bool:
    """Without a mark, today's declaration decides. So a user can declare a recorded effect harmless."""
    if marks and any(forms.HARMLESS.id(requests, effect.key) in marks for requests in (0, effect.requests)):
        return True
    return bool(specs := named(effect.name)) and all(spec.is_harmless for spec in specs)


def is_alert(marks: MarkRows, effect: EffectRow, named: Named = specs_named) -> bool:
    """Whether the effect's requests are never checked, and any attempt may leave them out."""
    if marks and (mark := marks.get(forms.HARMLESS.id(0, effect.key))) is not None and mark.by == _ALERT:
        return True
    return bool(specs := named(effect.name)) and all(spec.replaces_nothing for spec in specs)
