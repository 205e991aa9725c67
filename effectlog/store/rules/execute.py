"""Executes one command against the working set of a transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from effectlog.store import commands as c
from effectlog.store.rules import approvals, children, effects, rate_limits, runs, schedules, waiting

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from effectlog.store.rules.working_set import WorkingSet

_RULES: Mapping[type, Callable[[WorkingSet, Any], c.Outcome]] = {
    c.StartEffect: effects.start,
    c.FinishEffect: effects.finish,
    c.Ask: approvals.ask,
    c.AnswerQuestion: approvals.answer,
    c.Renew: runs.renew,
    c.EndAttempt: runs.end_attempt,
    c.CreateRuns: runs.create,
    c.SettleEffect: effects.settle,
    c.LookAgain: effects.look_again,
    c.ReopenEffect: effects.reopen,
    c.CancelRun: runs.cancel,
    c.RetryRun: runs.retry,
    c.Mark: waiting.mark,
    c.Tick: schedules.tick,
    c.PutSchedules: schedules.put,
    c.PauseSchedule: schedules.pause,
    c.Wake: children.wake_parent,
    c.CountLookUp: rate_limits.count_look_up,
    c.SlowDownAll: rate_limits.slow_down,
    c.ForgetLimit: rate_limits.forget,
    c.MarkReleasing: runs.mark_releasing,
    c.NoteTrace: runs.note_trace,
}


def execute(working_set: WorkingSet, command: c.Command) -> c.Outcome:
    """Apply the rule for one command. The store itself handles claims, maintenance and subscriptions."""
    rule = _RULES.get(type(command))
    if rule is None:
        raise TypeError(f"{type(command).__name__} is not decided by the rules")
    return rule(working_set, command)
