"""Revokes an operator's resolution if the effect's code can't use the supplied value.

The effect is then in doubt again. If its function had returned, it stays completed and only lacks a value.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.model import EffectState, Policy
from effectlog.store import commands as c
from effectlog.store.rules.late_outcomes import add_evidence, is_late_outcome, shortened

if TYPE_CHECKING:
    from effectlog.store.rows import EffectRow
    from effectlog.store.rules.working_set import WorkingSet

BY_LOOK_UP = "look-up"
"""The ``resolved_by`` value of an effect that a look-up settled."""
_VALUE_WAS_MISSING = "completed, but its result could not be stored: "


def value_was_missing(problem: str | None) -> str:
    """Return the evidence line for an effect that completed but whose value an operator had to supply."""
    return _VALUE_WAS_MISSING + " ".join((problem or "").split())


def is_decided(effect: EffectRow) -> bool:
    """Whether an operator or a program settled the effect, rather than a look-up or its own function."""
    by = effect.resolved_by
    return by is not None and by != BY_LOOK_UP and not is_late_outcome(by)


def is_answered(effect: EffectRow) -> bool:
    """Whether an operator or a program supplied the effect's result."""
    return is_decided(effect) and effect.state is EffectState.COMPLETED and effect.result is not None


def reopen(working_set: WorkingSet, command: c.ReopenEffect) -> c.Outcome:
    """Put a resolved effect back in doubt, with the ordinary hold policy that older builds also honour.

    The revoked value is kept as evidence. The refusals are ``NOT_OWNER`` (the fence is stale) and ``CHANGED``
    (the caller read an outdated row, or no operator or program supplied the result).
    """
    run = working_set.runs.get(command.fence.run_id)
    effect = working_set.effects.get((command.fence.run_id, command.key))
    if run is None or effect is None or not working_set.owns(command.fence):
        return c.Refused(c.Refusal.NOT_OWNER, run.state if run else None)
    if effect.version != command.seen or not is_answered(effect):
        return c.Refused(c.Refusal.CHANGED, run.state, effect.copy())
    answer = shortened((effect.result or b"").decode(errors="replace"))
    missing = _missing_before(effect)
    add_evidence(effect, f"the answer of {effect.resolved_by} was taken back: {answer}")
    effect.result = effect.resolved_by = None
    if missing is not None:
        effect.result_error = missing
    else:
        effect.state = EffectState.STARTED
        effect.policy = Policy.HOLD
        effect.open_requests = 1
        effect.finished_at = None
        effect.error = command.error
    working_set.change_effect(effect)
    return c.EffectStored(effect.copy())


def _missing_before(effect: EffectRow) -> str | None:
    """Return why the effect's own result couldn't be stored, or None if the effect had been in doubt."""
    lines = (effect.evidence or "").splitlines()
    found = next((line for line in lines if line.startswith(_VALUE_WAS_MISSING)), None)
    return None if found is None else found.removeprefix(_VALUE_WAS_MISSING)
