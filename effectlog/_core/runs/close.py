"""Closes a failed run whose work is over: it becomes ``cancelled``, and stops being a dead letter."""

from __future__ import annotations

from effectlog._base.error_info import failed_runs
from effectlog._base.model import RunState
from effectlog._core.next_step import Situation, look_first
from effectlog._core.runs.service import RunService
from effectlog._core.runs.situations import situations
from effectlog.errors import ActionRefused
from effectlog.store.from_url import store_flag
from effectlog.store.rows import StoredSummary


async def close_failed(log: RunService, run_id: str, *, named: bool) -> None:
    """Cancel a failed run, or raise ActionRefused. Unless ``named`` by id or key, it must be safe to hide."""
    run = await log.summary(run_id)
    parents = [now.parent async for now in situations(log, [run_id] if run.parent_id else []) if now.parent]
    if run.row.state is not RunState.FAILED:
        reason = f"it is {run.row.state}, not failed"
    elif any(not one.row.state.ended and run_id not in Situation(one).awaited for one in parents):
        reason = f"its parent {run.parent_id} has not ended, and could get RunCancelled instead of its error"
    elif not named and (concern := await _concern(log, run, run_id)):
        reason = f"{concern}, so it stays failed unless you give its id or key"
    elif (await log.cancel(run_id, failed_in=run.row.attempt)).changed:
        return
    else:
        reason = "it was retried or cancelled meanwhile"
    step = look_first(run_id).line(store_flag(log.engine.store.name))
    raise ActionRefused(f"run {run_id} is not cancelled: {reason}. {step}", run_id=run_id, reason=reason)


async def _concern(log: RunService, run: StoredSummary, failed: str) -> str:
    """Say why a person must see run ``failed``. Ancestors count: a parcel or a refund follows a charge."""
    row = run.row
    who = "it" if row.id == failed else f"its ancestor {row.id}"
    # A batch's other children are other orders. They count only if this failure has ended the batch.
    fails = [row.id] if failed in (row.id, *failed_runs(row.error)) else []
    if run.completed or run.unsettled or any([now.may_be_applied async for now in situations(log, fails)]):
        return f"{who} may have applied an effect"
    parent = await log.engine.read(log.engine.store.summary(run.parent_id)) if run.parent_id else None
    return await _concern(log, parent, failed) if parent else ""
