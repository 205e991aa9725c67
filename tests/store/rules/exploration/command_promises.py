"""What an accepted command must have done, and when one may be refused: a rule that merely answers proves
nothing."""

from __future__ import annotations

from typing import Any

from store.rules.exploration.ledger import Rows

from effectlog._base.model import AttemptOutcome, EffectState, MarkKind, Policy, RunState
from effectlog.store import commands as c


def done_as_asked(before: Rows, command: Any, outcome: Any, after: Rows) -> str:
    """The promise that this command's effect breaks; empty without one."""
    if before.run is None or after.run is None:
        return ""
    held, now = before.row().state is RunState.HELD, after.row()
    if held and now.state is RunState.PENDING and now.due_at > after.now:
        return "a run goes on, and is not due"
    match command:
        case c.CancelRun():
            return (_cancelled if command.failed_in is None else _closed)(before, command, after)
        case c.RetryRun():
            return _retried(before, command, outcome, after)
        case c.Claim():
            return _claimed(before, outcome, after)
        case c.EndAttempt() if outcome[0] == "moved":
            return _ended(before, command, after)
        case c.SettleEffect() if outcome[0] == "effect":
            return _settled(before, command, after)
        case c.SettleEffect() if outcome[1] is c.Refusal.BEING_EXECUTED and not _is_owned(before, command):
            return "a decision was refused for an owner that is gone"
        case c.MarkReleasing() if outcome == ("Done",) and not after.row().releasing:
            return "an owner that gives its run back has not said so"
        case _:
            return ""


def _is_owned(rows: Rows, command: Any) -> bool:
    run = rows.row()
    return run.state is RunState.RUNNING and run.lease_expires > 0 and run.owner not in command.dead_owners


def _cancelled(before: Rows, command: c.CancelRun, after: Rows) -> str:
    was, now = before.row(), after.row()
    if was.state.ended:
        return ""
    if _is_owned(before, command) and not command.force:
        asked = now.state is RunState.RUNNING and now.cancel_requested
        return "" if asked else "an owner is not asked to stop, or not left the time to"
    return "" if now.state is RunState.CANCELLED else "a run that nobody executes is not cancelled"


def _closed(before: Rows, command: c.CancelRun, after: Rows) -> str:
    was, now = before.row(), after.row()
    if was.state is not RunState.FAILED or was.attempt != command.failed_in:
        return "" if after == before else "closing has changed a run that had not failed in that attempt"
    if now.state is not RunState.CANCELLED:
        return "a failed run is not closed"
    kept = (now.error, after.effect(), after.undos) == (was.error, before.effect(), before.undos)
    return "" if kept else "a closed run has lost its error, its doubt or its undo"


def _retried(before: Rows, command: c.RetryRun, outcome: Any, after: Rows) -> str:
    was, now = before.row(), after.row()
    may = was.state in (RunState.FAILED, RunState.CANCELLED) and not before.undos
    if was.state is RunState.RUNNING:
        may = command.force or not _is_owned(before, command)
    if (outcome[0] == "moved") != may:
        return "a run was retried that must not be, or is not though it may be"
    if may and (now.state is not RunState.PENDING or now.cancel_requested or now.due_at > after.now):
        return "a run that is retried does not begin anew at once"
    return ""


def _claimed(before: Rows, outcome: Any, after: Rows) -> str:
    was, now = before.row(), after.row()
    if outcome[1] != now.attempt - was.attempt:
        return "a run was claimed and nobody told, or the other way round"
    waited = was.waiting is not None and was.waiting.kind is MarkKind.RATE
    if outcome[1] and (now.waited is not None) != waited:
        return "the place in a destination's queue was lost, or made up"
    return ""


def _ended(before: Rows, command: c.EndAttempt, after: Rows) -> str:
    was, now, effect = before.row(), after.row(), after.effect()
    if now.state is RunState.CANCELLED and not was.cancel_requested and command.state is not now.state:
        return "a run was cancelled that nobody wanted to cancel"
    if command.outcome is AttemptOutcome.EXPIRED:
        ended_as = (AttemptOutcome.RELEASED, AttemptOutcome.HELD) if was.releasing else (command.outcome,)
        if now.attempt_outcome not in ended_as:
            return "a run that was being given back counts as a crash, or a crash as none"
    if command.state is RunState.SUCCEEDED and now.state not in (RunState.SUCCEEDED, RunState.HELD):
        return "what a run has returned was thrown away"
    failed = command.outcome in (AttemptOutcome.ERROR, AttemptOutcome.TIMED_OUT)
    if failed and command.state is RunState.PENDING and not (command.holds or command.asks):
        held = effect is not None and effect.unsettled and effect.policy is Policy.HOLD
        held &= not command.side_by_side  # What was beside it may get on once more.
        if (now.state is RunState.HELD) != held and now.state is not RunState.CANCELLED:
            return "after an error a run is held without a doubt, or tried again over one"
    return ""


def _settled(before: Rows, command: c.SettleEffect, after: Rows) -> str:
    was, now = before.effect(), after.effect()
    if was is None or now is None:
        return ""
    state = EffectState.COMPLETED if command.applied else EffectState.FAILED
    generation = was.generation + (command.new_operation and not command.applied)
    decided = (state, generation, command.by)
    if (now.state, now.generation, now.resolved_by) != decided or now.finished_at is None:
        return "a decision was recorded as another one"
    if command.applied and now.result != command.result:
        return "the value that a person gave was not recorded"
    if command.evidence and command.evidence not in (now.evidence or ""):
        return "the evidence for a decision was not recorded"
    return ""
