"""What the store must say of each request and its outcome, so that nobody sends again by a wrong record."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace
from store.rules.exploration.ledger import Rows

from effectlog._base.model import AttemptOutcome, EffectState
from effectlog.store import commands as c
from effectlog.store.rows import EffectRow
from effectlog.store.rules.late_outcomes import late_outcome_of

_GIVEN_AWAY = (AttemptOutcome.RELEASED, AttemptOutcome.CANCELLED, AttemptOutcome.HELD, AttemptOutcome.WAITED)
"""How an attempt ends that gives its run away: what comes of it afterwards is late."""


def noted_as_sent(before: Rows, command: Any, outcome: Any, after: Rows) -> str:
    """The row says what the newest request carried, since when one may be open, and who is sending."""
    was, now = before.effect(), after.effect()
    if now is None:
        return ""
    if isinstance(command, c.StartEffect) and now.requests > (was.requests if was else 0):
        carried = (command.operation_id, command.generation, command.policy, None, None)
        if (now.operation_id, now.generation, now.policy, now.finished_at, now.error) != carried:
            return "a *started* record says something else than its request carries"
        opened = (command.clock, command.destination)
        if was is not None and was.open_requests:
            opened = (was.first_request, was.destination)
        if (now.first_request, now.destination) != opened:
            return "the horizon is reckoned from another request than the first that is open"
    if now.state is EffectState.COMPLETED and (now.finished_at is None or now.error is not None):
        return "a completed record has no end, or an error"
    return ""


def outcome_noted(before: Rows, command: c.FinishEffect, outcome: Any, after: Rows) -> str:
    """An outcome in time says how the effect is; one that comes too late is kept, and its sender is told."""
    was, now = before.effect(), after.effect()
    if was is None or now is None or outcome[0] != "effect":
        return ""
    late: bool = outcome[2]
    if command.fence.attempt in now.executing:
        return "a request that has returned is said to be under way"
    if after == before:
        return "an outcome that is told again counts as late" if late else ""
    if "0 earlier" in (now.evidence or ""):
        return "the evidence speaks of requests that were never made"
    if command.outcome is c.RequestOutcome.UNKNOWN:
        return _unknown_noted(before, command, was, now)
    # Once nobody executes it any more, a value that came too late before settles it.
    by_late_value = now.state is EffectState.COMPLETED and (now.resolved_by or "").startswith("late outcome")
    if not by_late_value and late != (_state(was) == _state(now)):
        return "a late outcome was taken as timely, or one in time as late"
    if late:
        attempt = command.fence.attempt
        told_before = f"{late_outcome_of(attempt)}: {command.outcome}" in (now.evidence or "").splitlines()
        kept = now.late_attempt == attempt or now.evidence != was.evidence or told_before
        return "" if kept else "a late outcome left no trace"
    if now.state is EffectState.FAILED and now.finished_at is None:
        return "a failure has no end"
    anew = command.new_operation and now.state is EffectState.FAILED and not now.final
    if now.generation != was.generation + anew:
        return "the next request has the old operation id, or a new one that nobody asked for"
    match command.outcome:
        case c.RequestOutcome.COMPLETED if was.unsettled and is_timely(before, command) and now.resolved_by:
            return "what the function itself has returned is said to be decided by somebody"
        case c.RequestOutcome.FINAL if not now.final:
            return "a failure for good is not recorded as one"
        case c.RequestOutcome.NOT_MADE if now.requests != was.requests - 1:
            return "a request that was never made is counted"
        case c.RequestOutcome.NOT_APPLIED | c.RequestOutcome.FINAL if now.state is EffectState.FAILED:
            return "" if now.error == command.error else "why a request failed was not recorded"
        case _:
            return ""


def _state(row: EffectRow) -> tuple[Any, ...]:
    return row.state, row.result, row.result_error, row.final, row.requests, row.open_requests


def is_timely(before: Rows, command: c.FinishEffect) -> bool:
    """Whether the request's own attempt has the run, or was the last to have it."""
    run = before.row()
    return run.attempt == command.fence.attempt and run.attempt_outcome not in _GIVEN_AWAY


def _unknown_noted(before: Rows, command: c.FinishEffect, was: EffectRow, now: EffectRow) -> str:
    expected = command.error if was.unsettled and is_timely(before, command) else was.error
    return (
        "" if now.error == expected or now.state is not was.state else "an older error replaced a newer one"
    )


def told_again(once: Rows, twice: Rows) -> str:
    """The promise that is broken by an outcome that lands twice; empty without one."""
    effects = [row and replace(row, version=0) for row in (once.effect(), twice.effect())]
    same = effects[0] == effects[1] and twice._replace(effects=()) == once._replace(effects=())
    return "" if same else "an outcome that is told again changes something"
