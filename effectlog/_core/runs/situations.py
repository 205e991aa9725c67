"""Reads what ``next_step`` has to know about a run: its relatives, its questions and its workers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from itertools import takewhile

from msgspec.structs import replace

from effectlog._base.error_info import failed_runs
from effectlog._base.model import RunState
from effectlog._core.features.approvals.answers import question_records
from effectlog._core.features.children.tree import aftermath, below
from effectlog._core.next_step import Situation, Step, next_step
from effectlog._core.runs.service import RunService
from effectlog._core.worker.maintenance import SILENT_AFTER
from effectlog._core.worker.worker_status import order_of, queues_of
from effectlog.store.rows import StoredRun
from effectlog.store.rules.undo import handles_failure, is_child

_AT_A_TIME = 25
"""Few, because the runs come with their values."""
_DESCENDANTS = 50


async def steps_of(log: RunService, run_ids: Iterable[str]) -> dict[str, Step]:
    """Return the next step of each of these runs that needs one."""
    found = {now.run.row.id: next_step(now) async for now in situations(log, [*dict.fromkeys(run_ids)])}
    return {run_id: step for run_id, step in found.items() if step.need}


async def step_of(log: RunService, run_id: str) -> Step:
    return (await steps_of(log, [run_id])).get(run_id, Step())


async def situations(log: RunService, run_ids: Sequence[str]) -> AsyncIterator[Situation]:
    """Yield the situation of each run that is still stored."""
    for at in range(0, len(run_ids), _AT_A_TIME):
        some = run_ids[at : at + _AT_A_TIME]
        parents = {one.id for one in await log.engine.read(log.engine.reads.outlines(some)) if one.children}
        for run in await _stored(log, some):
            if not run.row.state.ended:
                yield await unfinished(log, run)
                continue
            now = await _with_callers(log, run)
            yield await _with_children(log, now) if run.row.id in parents else now


async def unfinished(log: RunService, run: StoredRun) -> Situation:
    row, now = run.row, log.engine.store.clock.wall()
    asked = [one.effect_key for one in question_records(run.marks, now=now) if one.open]
    idle = bool(await log.gone([row])) if row.state is RunState.RUNNING else not row.due_in(now)
    if not (idle or row.state is RunState.PENDING):
        return Situation(run, asked=asked, held_inner=min(await log.held_among(run.awaited), default=""))
    stalled = row.needs_call or row.task not in await log.engine.read(served_tasks(log))
    return Situation(run, asked=asked, stalled=stalled, queue=await queue_of(log, row.task))


async def _with_callers(log: RunService, run: StoredRun) -> Situation:
    """Add the runs that the failure has come from, and the run that it has gone to."""
    chain = await _stored(log, failed_runs(run.row.error))
    inner = list(takewhile(lambda one: one.row.state in (RunState.FAILED, RunState.CANCELLED), chain))
    parents = await _stored(log, [run.parent_id] if run.parent_id else [])
    return Situation(run, inner, parent=parents[0] if parents else None)


async def _with_children(log: RunService, now: Situation) -> Situation:
    run_id, made, handles = now.run.row.id, False, False
    for depth, child in await below(log, run_id, _DESCENDANTS):
        handles = handles_failure(child) if depth == 1 else handles
        made |= not handles and bool(child.completed or child.unsettled or not child.row.state.ended)
        if is_child(run_id, child.idempotency_key) and child.row.state is not RunState.SUCCEEDED:
            now = replace(now, undo=child.row.id)
    handled = (f"Run {one.run_id} of {one.task} {one.did}" for one in await aftermath(log, run_id))
    return replace(now, made_runs=made, handled=next(handled, ""))


async def _stored(log: RunService, run_ids: Sequence[str]) -> list[StoredRun]:
    return await log.engine.read(log.engine.reads.get_many(run_ids)) if run_ids else []


async def queue_of(log: RunService, task: str) -> str | None:
    return queues_of(map(order_of, await log.engine.read(log.engine.store.workers()))).get(task)


async def served_tasks(log: RunService) -> frozenset[str]:
    """Return the tasks that live workers have registered. Call this on the engine's loop."""
    store = log.engine.store
    rows = await store.workers()
    dead = await store.liveness.dead(frozenset(row.owner for row in rows))
    oldest = store.clock.wall() - SILENT_AFTER
    return frozenset(
        task for row in rows if row.owner not in dead and row.beat_at >= oldest for task in row.tasks
    )
