"""Decides from a run's marks, under the run's lock, whether its wait has ended.

The same rule covers a mark that arrives before, during or after parking, so no wake-up is lost.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.model import MarkKind, Policy
from effectlog.store.rows import WaitRow

if TYPE_CHECKING:
    from effectlog.store import commands as c
    from effectlog.store.rules.working_set import WorkingSet

FOREVER = 253402214400.0
"""The due time of a wait without a deadline: 9999-12-31, the last day that a datetime can represent."""

TOGETHER = 0.25
"""Rate waits are rounded down to multiples of this many seconds, so that one claim resumes several runs."""


def parked(working_set: WorkingSet, run_id: str, wait: c.Wait) -> WaitRow | None:
    """Return the wait to store, or None if the wait has already ended and the run should resume.

    A wait with a missing or unreadable timer counts as ended, so that the next attempt reports the damage.
    """
    if wait.kind is MarkKind.RESULT:
        return _parked_for_others(working_set, run_id, wait)
    if wait.kind is MarkKind.RATE:
        turn = (working_set.now + wait.delay) // TOGETHER * TOGETHER
        return WaitRow(wait.kind, wait.key, working_set.now, turn, lane=wait.lane)
    if wait.kind is MarkKind.DOUBT:
        return _parked_for_look_up(working_set, run_id, wait)
    if wait.kind is MarkKind.SIGNAL and (run_id, wait.kind, wait.key) in working_set.marks:
        return None
    until = None
    timer = wait.key if wait.kind is MarkKind.TIMER else wait.deadline
    if timer is not None:
        until = end_of_timer(working_set, run_id, timer)
        if until is None or until <= working_set.now:
            return None
    return WaitRow(wait.kind, wait.key, working_set.now, until, wait.deadline)


def _parked_for_others(working_set: WorkingSet, run_id: str, wait: c.Wait) -> WaitRow | None:
    """Record the awaited runs, so that the end of any of them triggers a check of this wait.

    If a transaction is changing an awaited run, it may miss this record, so a check is requested at once.
    """
    ended = [working_set.has_ended(awaited) for awaited in wait.runs]
    if all(ended):
        return None
    look = int(None in ended)
    working_set.awaited_by[run_id] = wait.runs
    working_set.new_waits += [(run_id, awaited, look) for awaited in wait.runs]
    return WaitRow(wait.kind, wait.key, working_set.now)


def _parked_for_look_up(working_set: WorkingSet, run_id: str, wait: c.Wait) -> WaitRow | None:
    """Return a wait until the next look-up, or None if the effect has been resolved meanwhile."""
    if not is_open(working_set, run_id, wait.key):
        return None
    return WaitRow(wait.kind, wait.key, working_set.now, working_set.now + wait.delay)


def is_open(working_set: WorkingSet, run_id: str, effect_key: str) -> bool:
    """Whether this effect's outcome is still unknown."""
    return any(effect.key == effect_key for effect in working_set.unsettled(run_id))


def resumes_soon(working_set: WorkingSet, run_id: str, wait: c.Wait | None) -> bool:
    """Whether the run waits for a rate limit or a look-up, and none of its effects needs an operator."""
    if wait is None or wait.kind not in (MarkKind.RATE, MarkKind.DOUBT):
        return False
    return all(effect.policy is not Policy.HOLD for effect in working_set.unsettled(run_id))


def end_of_timer(working_set: WorkingSet, run_id: str, key: str) -> float | None:
    """Return the timer's expiry time, or None if the timer is missing or unreadable."""
    timer = working_set.marks.get((run_id, MarkKind.TIMER, key))
    try:
        return None if timer is None else timer.end
    except ValueError:
        return None
