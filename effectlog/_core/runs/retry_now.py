"""Implements ``effectlog retry --now``, which ends the pauses between a run's attempts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from effectlog._base.error_info import failed_runs
from effectlog._base.model import Policy, RunState
from effectlog._core.next_step import look_first
from effectlog._core.runs.doubts import contract_of
from effectlog._core.runs.retry_order import Retried
from effectlog._core.runs.service import RunService, from_oldest
from effectlog._core.worker.limits import list_limits
from effectlog.errors import ActionRefused
from effectlog.store import commands as c
from effectlog.store import mark_forms as forms
from effectlog.store.from_url import store_flag
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import EffectRow, RunRow

_NO_PAUSE = "it is {}, and --now only ends the pause after an error or before a copy"


async def retry_now(log: RunService, run_id: str) -> None:
    """Make the run due, and allow one early copy of each doubt. Raises RunNotFound and ActionRefused."""
    row = (await log.summary(run_id)).row
    if not row.waits_for_retry:
        raise _refusal(log, run_id, _NO_PAUSE.format(row.state))
    effects = await _open_effects(log, row)
    # The run would only lose its error, wait for that pause, and no longer count as failing.
    limits = {contract.limit_name for one in effects if (contract := contract_of(one))}
    for limit in await list_limits(log.engine) if limits else ():
        if limit.name in limits and limit.paused_until:
            raise _refusal(log, run_id, f"its destination {limit.name} is paused")
    doubts = [one for one in effects if one.unsettled and one.policy is Policy.RESEND]
    marks = [c.Mark(one.run_id, *forms.COPY_NOW.id(one.requests, one.key)) for one in doubts]
    *_, outcome = await log.engine.commit(*marks, c.RetryRun(run_id, now=True))
    if isinstance(outcome, c.Refused):
        raise _refusal(log, run_id, _NO_PAUSE.format(outcome.state or "gone"))


async def _open_effects(log: RunService, row: RunRow) -> list[EffectRow]:
    """Return the effects that the next attempt may send again, also by restarting a failed inner run."""
    run_ids = [row.id]
    for parent in run_ids:  # It grows meanwhile.
        async for children in log.pages(RunFilter(state=RunState.FAILED, parent_id=parent)):
            run_ids += [child.row.id for child in children]
    # An inner run that another run has created is known only from the error.
    runs = await log.engine.read(log.engine.reads.get_without_values([*{*run_ids, *failed_runs(row.error)}]))
    return [one for run in runs for one in run.effects if not one.settled_for_good]


def _refusal(log: RunService, run_id: str, reason: str) -> ActionRefused:
    step = look_first(run_id).line(store_flag(log.engine.store.name))
    return ActionRefused(f"run {run_id} is not retried: {reason}. {step}", run_id=run_id, reason=reason)


async def each_awaiting_retry(
    log: RunService, query: RunFilter, action: Callable[[str], Awaitable[object]]
) -> tuple[list[str], dict[str, str]]:
    """Like ``RunService.each_from_oldest``, for those of the matching runs that wait for their retry."""
    found = [
        (run.created_at, Retried.of(run))
        for state in ([query.state] if query.state else [RunState.PENDING, RunState.WAITING])
        async for runs in log.pages(replace(query, state=state))
        for run in runs
        if run.row.waits_for_retry
    ]
    return await from_oldest([run for _, run in sorted(found, key=lambda one: -one[0])], action)
