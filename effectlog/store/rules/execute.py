"""Maps each command to the rows that it needs and to the rule that decides it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from effectlog._base.model import MarkKind
from effectlog.store import commands as c
from effectlog.store.rules import (
    approvals,
    children,
    effects,
    holds_and_waits,
    rate_limits,
    runs,
    schedules,
    undo,
)
from effectlog.store.working_set import MarkId, RowsNeeded, WorkingSet

_RULES: Mapping[type, Callable[[WorkingSet, Any], c.Outcome]] = {
    c.StartEffect: effects.start,
    c.FinishEffect: effects.finish,
    c.Renew: runs.renew,
    c.EndAttempt: runs.end_attempt,
    c.CreateRuns: runs.create,
    c.SettleEffect: effects.settle,
    c.LookAgain: effects.look_again,
    c.ReopenEffect: effects.reopen,
    c.CancelRun: runs.cancel,
    c.RetryRun: runs.retry,
    c.Mark: holds_and_waits.mark,
    c.MoveUp: runs.move_up,
    c.MarkReleasing: runs.mark_releasing,
    c.NoteTrace: runs.note_trace,
    c.Ask: approvals.ask,
    c.AnswerQuestion: approvals.answer,
    c.Wake: children.wake_parent,
    c.CountLookUp: rate_limits.count_look_up,
    c.SlowDownAll: rate_limits.slow_down,
    c.KeepLimit: rate_limits.keep,
    c.PauseLimit: rate_limits.pause,
    c.NoteOutage: rate_limits.note_outage,
    c.ForgetLimit: rate_limits.forget,
    c.Tick: schedules.tick,
    c.PutSchedules: schedules.put,
    c.PauseSchedule: schedules.pause,
    c.UndoRun: undo.undo,
}


def execute(working_set: WorkingSet, command: c.Command) -> c.Outcome:
    """Apply the rule for one command. The store itself handles claims, maintenance and subscriptions."""
    rule = _RULES.get(type(command))
    if rule is None:
        raise TypeError(f"{type(command).__name__} is not decided by the rules")
    return rule(working_set, command)


def needs(commands: Iterable[c.Command]) -> RowsNeeded:  # noqa: C901, PLR0912, PLR0915
    """Return the rows that these commands read or change. The store finds a claim's candidates itself."""
    found = RowsNeeded()
    for command in commands:
        match command:
            case c.StartEffect() | c.FinishEffect() | c.ReopenEffect() | c.Ask():
                found.runs.add(command.fence.run_id)
                found.effects.add((command.fence.run_id, command.key))
                if isinstance(command, c.StartEffect):
                    _need_to_start(found, command)
            case c.Renew():
                found.runs.update(fence.run_id for fence in command.fences)
            case c.EndAttempt():
                _need_to_end(found, command)
            case c.CreateRuns():
                runs.need_to_create(found, command)
            case c.Mark():
                found.runs.add(command.run_id)
                found.marks.add((command.run_id, command.kind, command.key))
                if command.fence is None:
                    found.woken.add(command.run_id)
                if command.kind is MarkKind.OVER:
                    wait = c.Wait(MarkKind.SIGNAL, command.signal or "", deadline=command.key)
                    found.marks.update(_awaited_marks(command.run_id, wait))
            case c.MarkReleasing() | c.NoteTrace():
                found.runs.add(command.fence.run_id)
            case c.SettleEffect() | c.LookAgain() | c.AnswerQuestion():
                found.runs.add(command.run_id)
                found.effects.add((command.run_id, command.key))
                found.unsettled_of.add(command.run_id)
                if isinstance(command, c.AnswerQuestion):
                    found.woken.add(command.run_id)
            case c.CancelRun() | c.RetryRun():
                found.runs.add(command.run_id)
                found.unsettled_of.add(command.run_id)
                if isinstance(command, c.RetryRun):
                    found.marks.add(undo.begun_id(command.run_id))
            case c.UndoRun():
                found.runs.add(command.run_id)
                found.unsettled_of.add(command.run_id)
                found.marks.add(undo.begun_id(command.run_id))
                found.keys.add((command.child.scope or "", command.child.idempotency_key or ""))
            case c.MoveUp():
                found.runs.add(command.run_id)
            case c.Wake():
                found.runs.add(command.run_id)
                found.awaited_by.add(command.run_id)
            case c.CountLookUp(limit):
                rate_limits.need(found, limit)
            case c.SlowDownAll() | c.PauseLimit() | c.NoteOutage() | c.KeepLimit() | c.ForgetLimit():
                found.limits[command.name] = True
            case c.DealPlaces(name):
                found.limits.setdefault(name, False)
            case c.Tick():
                found.ticks.add(command.task)
                for run in command.runs:
                    runs.need_to_create(found, run)
            case c.PutSchedules() | c.PauseSchedule():
                found.schedules = True
    return found


def _need_to_start(found: RowsNeeded, command: c.StartEffect) -> None:
    if command.limit is not None:
        rate_limits.need(found, command.limit)
    if command.undo is not None:
        found.marks.add(undo.arguments_id(command.fence.run_id, command.key))


def _need_to_end(found: RowsNeeded, command: c.EndAttempt) -> None:
    run_id = command.fence.run_id
    found.runs.add(run_id)
    found.unsettled_of.add(run_id)
    if command.wait is not None:
        found.ends.update(command.wait.runs)
        found.marks.update(_awaited_marks(run_id, command.wait))
        if command.wait.stopped:
            found.limits.setdefault(command.wait.key, False)
    for child in filter(None, (command.on_dead, command.on_held)):
        found.keys.add((child.scope or "", child.idempotency_key or ""))
    if command.on_dead is not None:
        found.marks.add(undo.begun_id(run_id))


def _awaited_marks(run_id: str, wait: c.Wait) -> list[MarkId]:
    """Return the ids of the marks that determine whether a wait has ended."""
    if wait.runs:
        return []  # This wait depends on the awaited runs' states, not on marks.
    found: list[MarkId] = [(run_id, wait.kind, wait.key)]
    if wait.deadline is not None:
        found += [(run_id, MarkKind.TIMER, wait.deadline), (run_id, MarkKind.OVER, wait.deadline)]
    return found
