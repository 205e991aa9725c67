"""Build the command that resolves an effect in doubt, and interpret its outcome."""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from effectlog._base.model import Applied, MarkKind, NotApplied
from effectlog._base.validation import is_storable
from effectlog._core.context import attempt_or_none
from effectlog._core.decorators.registry import effects_named
from effectlog._core.engine.runtime import Runtime
from effectlog.codec.convert import convert_written, numbers_like
from effectlog.errors import ActionRefused, ConfigurationError, NotInDoubt
from effectlog.store import commands as c
from effectlog.store.optional_reads import OptionalReads
from effectlog.store.rows import EffectRow, StoredDoubt, StoredRun
from effectlog.store.rules.approvals import effect_key_of


class Decision(Struct, frozen=True):
    """A decision on an effect in doubt. ``if_requests`` is the request count that the decider saw."""

    answer: Applied | NotApplied
    by: str
    evidence: str | None = None
    if_requests: int | None = None


def decision(answer: object, by: object, evidence: str | None, if_requests: int | None = None) -> Decision:
    """Validate a caller's arguments and return a Decision. Raises ConfigurationError."""
    refuse_inside("log.resolve(...)")
    if not isinstance(answer, Applied | NotApplied):
        raise ConfigurationError(f"resolve takes Applied(value) or NotApplied(), not {answer!r}")
    if not isinstance(by, str) or not by.strip():
        raise ConfigurationError("resolve needs by=: the decider's name is stored with the answer")
    return Decision(answer, by, evidence, if_requests)


def refuse_inside(action: str) -> None:
    """Raise ConfigurationError inside an attempt, so that a task can't approve its own actions."""
    if attempt_or_none() is not None:
        raise ConfigurationError(
            f"{action} was called inside an attempt, but a run must not decide about its own effects; a "
            "person or a program outside the run must make this call"
        )


async def named_effect(
    reads: OptionalReads, read: Any, run_id: str | None, effect_key: str | None, operation_id: str | None
) -> tuple[str, str]:
    """Return the run id and effect key, either as given or looked up by operation id.

    Raises ConfigurationError unless exactly one form is given, and NotInDoubt if no doubt has that id.
    """
    if operation_id is None and run_id is not None and effect_key is not None:
        return run_id, effect_key
    if operation_id is None or run_id is not None or effect_key is not None:
        raise ConfigurationError("resolve needs a run's id and an effect's key, or operation_id= alone")
    if "unsettled" not in reads.native or (isinstance(operation_id, str) and is_storable(operation_id)):
        found: list[StoredDoubt] = await read(reads.unsettled(1, operation_id=operation_id))
        if found:
            return found[0].run.id, found[0].effect.key
    raise NotInDoubt(
        f"no effect without an outcome has the operation id {operation_id!r}: the effect is already "
        "settled, or is not in this store",
        run_id="",
        effect_key="",
        reason="settled",
        state=None,
        resolved_by=None,
    )


def settle_command(
    runtime: Runtime, stored: StoredRun, effect_key: str, decided: Decision, **more: Any
) -> c.SettleEffect:
    """Build the command that records the decision.

    Raises ActionRefused if the request count has changed, and DecodingError or EncodingError for a bad value.
    """
    answer, run_id = decided.answer, stored.row.id
    effect = effect_of(stored, effect_key)
    if decided.if_requests is not None and effect is not None and effect.requests != decided.if_requests:
        raise _changed(run_id, effect_key, f"it has {effect.requests} requests, not {decided.if_requests}")
    return c.SettleEffect(
        run_id,
        effect_key,
        isinstance(answer, Applied),
        by=decided.by,
        result=_applied(runtime, answer.value, effect) if isinstance(answer, Applied) else None,
        evidence=decided.evidence,
        new_operation=isinstance(answer, NotApplied) and answer.new_operation,
        seen=effect.version if effect is not None and decided.if_requests is not None else None,
        **more,
    )


def effect_of(stored: StoredRun, effect_key: str) -> EffectRow | None:
    return next((effect for effect in stored.effects if effect.key == effect_key), None)


def _applied(runtime: Runtime, value: Any, effect: EffectRow | None) -> bytes:
    declared = effects_named(effect.name) if effect else []
    # If two effects share a name, only the task body knows which it calls, so the worker converts the value.
    applied = (
        convert_written(value, declared[0].spec.returns.value) if len(declared) == 1 else numbers_like(value)
    )
    return runtime.stored(applied, "the applied value takes", path="value")


def check_settled(stored: StoredRun, effect_key: str, outcome: c.Outcome) -> None:
    """Raise NotInDoubt or ActionRefused if the store refused the decision."""
    if not isinstance(outcome, c.Refused):
        return
    if outcome.reason is c.Refusal.CHANGED:
        raise _changed(stored.row.id, effect_key, "it has just changed")
    raise _not_in_doubt(stored, effect_key, outcome)


def _changed(run_id: str, key: str, how: str) -> ActionRefused:
    reason = f"{how}, so the decision is out of date; review the effect with 'effectlog show {run_id}'"
    return ActionRefused(
        f"effect {key!r} of run {run_id} is not resolved: {reason}", run_id=run_id, reason=reason
    )


def _not_in_doubt(stored: StoredRun, key: str, refused: c.Refused) -> Exception:
    run_id, effect = stored.row.id, refused.effect
    asked = (effect_key_of(mark) for mark in stored.marks if mark.kind is MarkKind.QUESTION)
    if effect is None and key in asked:
        reason, why = "not begun", "it has to be approved, and nothing was sent"
    elif effect is None:
        known = ", ".join(repr(effect.key) for effect in stored.effects) or "none"
        reason, why = "not begun", f"there is no such effect; the run's effects are {known}"
    elif refused.reason is c.Refusal.BEING_EXECUTED:
        reason, why = "being executed", "a live owner is executing it right now; wait for its outcome"
    elif effect.resolved_by:
        reason, why = "settled", f"it is {effect.state} already, resolved by {effect.resolved_by}"
    else:
        reason, why = "settled", f"it is {effect.state}, not in doubt"
    return NotInDoubt(
        f"effect {key!r} of run {run_id} is not resolved: {why}",
        run_id=run_id,
        effect_key=key,
        reason=reason,
        state=None if effect is None else str(effect.state),
        resolved_by=None if effect is None else effect.resolved_by,
    )
