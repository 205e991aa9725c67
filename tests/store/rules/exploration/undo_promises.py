"""When an undo may begin, and what no command may do to the rows after that."""

from __future__ import annotations

from typing import Any

from store.rules.exploration.ledger import Rows

from effectlog._base.model import Policy, RunState
from effectlog.store import commands as c

_UNDOABLE = (RunState.FAILED, RunState.CANCELLED)


def undo_changes(before: Rows, command: Any, outcome: Any, after: Rows) -> str:
    """The promise about undo that this command breaks; empty without one."""
    if (after.undo_begun or after.undos) and (broken := _once_begun(before, after)):
        return broken
    if isinstance(command, c.UndoRun):
        return _as_asked(before, outcome, after)
    if isinstance(command, c.EndAttempt) and _held_for_nothing(before, command, after):
        return "a doubt that may be resent needs a person, though its run would go on"
    return ""


def _once_begun(before: Rows, after: Rows) -> str:
    was, now = before.effect(), after.effect()
    if not after.undo_begun or len(after.undos) != 1:
        return "an undo has begun without its mark, or not with exactly one run"
    if after.being_undone and not after.awaited:
        return "an undo does not await its run, so an earlier build could purge the journal"
    if (now.requests if now else 0) > (was.requests if was else 0):
        return "a request was started after the undo had begun"
    if now is not None and now.unsettled:
        return "an undo has begun over a doubt"
    if after.row().state not in _UNDOABLE:
        return "a run goes on or has succeeded, though its undo has begun"
    return ""


def _as_asked(before: Rows, outcome: Any, after: Rows) -> str:
    effect = before.effect()
    may = before.row().state in _UNDOABLE and not (effect is not None and effect.unsettled)
    if may != (outcome[0] == "moved") or may != bool(after.undos):
        return "an undo has begun that must not, or has not though it may"
    if may and outcome[2] == bool(before.undos):
        return "who asks for an undo is told wrongly whether it had begun before"
    return ""


def _held_for_nothing(before: Rows, command: c.EndAttempt, after: Rows) -> bool:
    """Whether a resendable doubt now needs a person, though the attempt neither failed its run nor asked."""
    was, now = before.effect(), after.effect()
    if was is None or now is None or command.holds or command.state is RunState.FAILED:
        return False
    return was.policy is Policy.RESEND and now.policy is Policy.HOLD
