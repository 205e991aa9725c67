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

_AT_A_TIME = _DESCENDANTS = 50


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
            ended = run.row.state.ended
            yield await (_ended(log, run, run.row.id in parents) if ended else unfinished(log, run))


async def unfinished(log: RunService, run: StoredRun) -> Situation:
    row, now = run.row, log.engine.store.clock.wall()
    asked = [one.effect_key for one in question_records(run.marks, now=now) if one.open]
    found = Situation(run, asked=asked, held_inner=min(await log.held_among(run.awaited), default=""))
    idle = bool(await log.gone([row])) if row.state is RunState.RUNNING else not row.due_in(now)
    if not (idle or row.state is RunState.PENDING):
        return found
    stalled = row.needs_call or row.task not in await log.engine.read(served_tasks(log))
    queues = queues_of(map(order_of, await log.engine.read(log.engine.store.workers())))
    return replace(found, stalled=stalled, queue=queues.get(row.task))


async def _ended(log: RunService, run: StoredRun, has_children: bool) -> Situation:
    chain = await _stored(log, failed_runs(run.row.error))
    inner = list(takewhile(lambda one: one.row.state in (RunState.FAILED, RunState.CANCELLED), chain))
    parents = await _stored(log, [run.parent_id] if run.parent_id and not handles_failure(run) else [])
    made, handles, undo = False, False, None
    for depth, child in await below(log, run.row.id, _DESCENDANTS) if has_children else ():
        handles = handles_failure(child) if depth == 1 else handles
        made |= not handles and bool(child.completed or child.unsettled or not child.row.state.ended)
        if is_child(run.row.id, child.idempotency_key) and child.row.state is not RunState.SUCCEEDED:
            undo = child.row.id
    failed = [*([run] if has_children else []), *inner, *(one for one in parents if one.row.error)]
    handlers = [handler for one in failed for handler in await aftermath(log, one.row.id)]
    handled = "".join(f"Run {one.run_id} of {one.task} {one.did}" for one in handlers[:1])
    return Situation(run, inner, made_runs=made, undo=undo, handled=handled, parent=next(iter(parents), None))


async def _stored(log: RunService, run_ids: Sequence[str]) -> list[StoredRun]:
    get = getattr(log.engine.store, "get_without_values", log.engine.reads.get_many)
    return await log.engine.read(get(run_ids)) if run_ids else []


async def served_tasks(log: RunService) -> frozenset[str]:
    """Return the tasks that live workers have registered. Call this on the engine's loop."""
    store = log.engine.store
    rows = await store.workers()
    dead = await store.liveness.dead(frozenset(row.owner for row in rows))
    oldest = store.clock.wall() - SILENT_AFTER
    return frozenset(
        task for row in rows if row.owner not in dead and row.beat_at >= oldest for task in row.tasks
    )
