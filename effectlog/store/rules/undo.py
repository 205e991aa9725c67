"""Begins an undo, and keeps the arguments that it will need.

An undo uses only rows that every release can read, and that its purge deletes with the run: the marks
``UNDO_BEGUN`` and ``UNDO_ARGUMENTS``, and a child with the run key ``dead:RUN:undo``, which does the work.
"""

from __future__ import annotations

from collections.abc import Iterable

from effectlog._base.model import EffectState, Policy, RunState
from effectlog.store import commands as c
from effectlog.store import mark_forms as forms
from effectlog.store.rows import EffectRow, MarkRow, NewRun, RunRow, StoredRun, StoredSummary
from effectlog.store.working_set import MarkId, WorkingSet, insert_runs

PREFIX = "undo:"
"""Begins the name of an undo's task, and the key of each of its effects."""
ON_FAILURE = "on_failure"
"""Who began the undo, if the task's declaration did."""
UNDO_HAS_BEGUN = "its undo has begun, so its recorded results no longer hold"


def child_key(run_id: str) -> str:
    """Return the run key of this run's undo. The statement ``purgeable`` builds it too."""
    return f"dead:{run_id}:undo"


def is_child(run_id: str | None, key: str | None) -> bool:
    """Whether a run with this run key undoes the run ``run_id``."""
    return run_id is not None and key == child_key(run_id)


def handles_failure(run: StoredRun | StoredSummary) -> bool:
    """Whether this run undoes its parent, or ``on_dead=`` created it for its parent's failure."""
    return (run.idempotency_key or "").startswith(f"dead:{run.parent_id}:")


def notice_key(run_id: str, causes: str) -> str:
    """Return the run key of a *notice*, which is the run that ``on_held=`` creates for one hold."""
    return f"held:{run_id}:{causes}"


def is_notice(parent_id: str | None, key: str | None) -> bool:
    return parent_id is not None and (key or "").startswith(notice_key(parent_id, ""))


def is_handler(run: StoredRun | StoredSummary) -> bool:
    """Whether the run deals with its parent's failure or hold, and so is no part of that run's work."""
    return handles_failure(run) or is_notice(run.parent_id, run.idempotency_key)


def begun_id(run_id: str) -> MarkId:
    return run_id, *forms.UNDO_BEGUN.id()


def begun_mark(marks: Iterable[MarkRow]) -> MarkRow | None:
    """Return the mark that says when the undo began and who began it, if it has."""
    begun = forms.UNDO_BEGUN.id()
    return next((mark for mark in marks if (mark.kind, mark.key) == begun), None)


def arguments_id(run_id: str, effect_key: str) -> MarkId:
    return run_id, *forms.UNDO_ARGUMENTS.id(effect_key)


def keep_arguments(working_set: WorkingSet, command: c.StartEffect, undo: c.Undoable) -> None:
    """Store the undo's arguments with the first *started* record that has them.

    A separate command could outlive a refused start, and a later call may use the key with other arguments.
    """
    identity = arguments_id(command.fence.run_id, command.key)
    if identity not in working_set.marks:
        working_set.add_mark(MarkRow(*identity, undo.arguments, working_set.now, undo.name, str(undo.number)))


def undoable_of(mark: MarkRow) -> c.Undoable:
    return c.Undoable(mark.by or "", int(mark.evidence or ""), mark.value or b"")


def happened(effect: EffectRow) -> bool:
    """Whether a request succeeded. A former owner's may have, although the effect is recorded as failed."""
    return effect.state is EffectState.COMPLETED or applied_after_all(effect)


def applied_after_all(effect: EffectRow) -> bool:
    """Whether a former owner reported a success, while a resend's error or a decision failed the effect."""
    return effect.state is EffectState.FAILED and effect.late_attempt is not None


def hold_doubts(working_set: WorkingSet, run: RunRow) -> None:
    """Make even resendable doubts hold the run, because nobody knows yet whether to undo those effects."""
    for effect in list(working_set.unsettled(run.id)):
        if effect.policy is Policy.RESEND:
            effect.policy = Policy.HOLD
            working_set.change_effect(effect)


def begin(working_set: WorkingSet, run: RunRow, child: NewRun, by: str) -> bool:
    """Mark the ended run and create its child. Return False if that was done before."""
    if begun_id(run.id) in working_set.marks:
        return False
    working_set.add_mark(MarkRow(*begun_id(run.id), None, working_set.now, by))
    insert_runs(working_set, (child,), child.scope or "", child.idempotency_key, "{}")
    # The child reads the run's journal. No build purges a run that an unfinished run awaits.
    working_set.awaited_by[child.id] = (run.id,)
    working_set.new_waits.append((child.id, run.id, 0))
    return True


def undo(working_set: WorkingSet, command: c.UndoRun) -> c.Outcome:
    """Begin to undo a failed or cancelled run. ``changed`` is false if its undo has begun before.

    The command is refused as ``NOT_FOUND``, as ``WRONG_STATE`` if the run is in another state, and as
    ``IN_DOUBT`` while it is unknown whether one of its effects happened.
    """
    run = working_set.runs.get(command.run_id)
    if run is None:
        return c.Refused(c.Refusal.NOT_FOUND)
    if begun_id(run.id) not in working_set.marks:
        if run.state not in (RunState.FAILED, RunState.CANCELLED):
            return c.Refused(c.Refusal.WRONG_STATE, run.state)
        if any(working_set.unsettled(run.id)):
            return c.Refused(c.Refusal.IN_DOUBT, run.state)
    return c.RunMoved(run.state, changed=begin(working_set, run, command.child, command.by))
