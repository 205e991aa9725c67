"""Settles effects from outcomes that arrive after their attempt has lost the run."""

from __future__ import annotations

from effectlog._base.error_info import storable
from effectlog._base.model import EffectState, RunState
from effectlog._base.stored_phrases import BY_LATE_OUTCOME
from effectlog.store.rows import EffectRow, RunRow, UnsettledEffect
from effectlog.store.working_set import WorkingSet


def executing_now(run: RunRow, effect: EffectRow | UnsettledEffect) -> bool:
    """Whether the run's current attempt has a request in flight for this effect."""
    return run.state is RunState.RUNNING and run.attempt in effect.executing


def returned(executing: tuple[int, ...], attempt: int) -> tuple[int, ...]:
    """Return ``executing`` without the attempt whose request has returned."""
    return () if executing == (attempt,) else tuple(number for number in executing if number != attempt)


def succeed(
    working_set: WorkingSet, effect: EffectRow, result: bytes | None, result_error: str | None
) -> None:
    """Set the effect to completed. The caller must mark the row as changed."""
    effect.state = EffectState.COMPLETED
    effect.result = result
    effect.result_error = result_error
    effect.finished_at = working_set.now
    effect.error = None
    effect.open_requests = 0


def settle_by_late_outcome(working_set: WorkingSet, effect: EffectRow) -> None:
    """Complete an effect with the result that a fenced-out attempt reported, to prevent a resend."""
    if effect.late_attempt is None or effect.settled_for_good:
        return
    problem = None if effect.late_result is not None else "the late outcome could not be encoded"
    credit(effect, late_outcome_of(effect.late_attempt))
    succeed(working_set, effect, effect.late_result, problem)


def keep_late_value(effect: EffectRow, *, unless: bytes | None) -> None:
    """Copy a late result into the evidence before it is replaced, since it proves that the effect ran."""
    if effect.late_attempt is None or effect.late_result == unless:
        return
    value = (effect.late_result or b"").decode(errors="replace")
    add_evidence(effect, f"{late_outcome_of(effect.late_attempt)}: {shortened(value)}")


def shortened(text: str) -> str:
    """Collapse the text to one line and truncate it after ``_LONGEST_VALUE`` characters."""
    line = storable(" ".join(text.split()))  # A codec's bytes may hold a NUL, which PostgreSQL refuses.
    return line if len(line) <= _LONGEST_VALUE else f"{line[:_LONGEST_VALUE]}…"


_LONGEST_VALUE = 200


def late_outcome_of(attempt: int) -> str:
    """Return the source label for an outcome that arrived after its attempt had lost the run."""
    return f"{BY_LATE_OUTCOME} {attempt}"


def is_late_outcome(source: str) -> bool:
    """Whether the source label denotes a late return of the effect's function rather than a decision."""
    return source.startswith(BY_LATE_OUTCOME)


def credit(effect: EffectRow, by: str | None) -> None:
    """Record who settled the effect. ``by`` is None if the effect's own request settled it.

    Any previous resolver is kept in the evidence.
    """
    if effect.resolved_by is not None and effect.state is not EffectState.COMPLETED:
        add_evidence(effect, f"settled as not applied by {effect.resolved_by} before")
    effect.resolved_by = by


def add_evidence(effect: EffectRow, text: str | None) -> None:
    """Append a human-readable line to the effect's evidence, unless the line is already there."""
    lines = (effect.evidence or "").splitlines()
    if text and text not in lines:
        effect.evidence = "\n".join([*lines, text])
