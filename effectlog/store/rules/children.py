"""Resumes a waiting run once the runs that it awaits have ended.

No command both ends one run and wakes another. The transaction that ends a run flags the waits on that run,
and ``wake_parent`` checks them later. Every finished wait is therefore flagged or already checked.
"""

from __future__ import annotations

from effectlog._base.model import MarkKind, RunState
from effectlog.store import commands as c
from effectlog.store.rules.holds_and_waits import resume
from effectlog.store.working_set import WorkingSet


def wake_parent(working_set: WorkingSet, command: c.Wake) -> c.Outcome:
    """Resume the run if enough awaited runs have ended or they form a cycle. Otherwise change nothing.

    The wait stays flagged for another check if a transaction is changing an awaited run, because that run may
    be ending. The only refusal is ``NOT_FOUND``.
    """
    run = working_set.runs.get(command.run_id)
    if run is None:
        return c.Refused(c.Refusal.NOT_FOUND)
    waits = run.waiting is not None and run.waiting.kind is MarkKind.RESULT
    if waits and command.in_ring:
        resume(working_set, run)
        return c.RunMoved(RunState.PENDING)
    ended = [working_set.has_ended(awaited) for awaited in working_set.awaited_by.get(run.id, ())]
    if waits and None in ended:
        return c.RunMoved(run.state, changed=False)
    working_set.seen_waits.append((run.id,))
    enough = None if run.waiting is None else run.waiting.enough
    if not waits or ended.count(True) < (enough or len(ended)):
        return c.RunMoved(run.state, changed=False)
    resume(working_set, run)
    return c.RunMoved(RunState.PENDING)
