"""Counts and status messages for the web page; counting stops at ``MOST`` to bound its cost."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from effectlog.doctor.examination import unreadable
from effectlog.doctor.findings import about_unreadable
from effectlog.doctor.notes import notes_about
from effectlog.doctor.workers import known_tasks, workers_of
from effectlog.model import ErrorInfo, MarkKind, RunState
from effectlog.printable import ago, awaited
from effectlog.store.protocol import FailureRow, ListsNames, RunFilter, SumsUpRuns

if TYPE_CHECKING:
    from effectlog.model import RunRecord
    from effectlog.runs.service import RunService
    from effectlog.store.rows import StoredSummary

MOST = 10_000
_NAMED = 3


async def count(log: RunService, query: RunFilter) -> int:
    """Count the runs that match the filter. A result of ``MOST + 1`` means "more than ``MOST``"."""
    store, up_to = log.engine.store, replace(query, limit=MOST + 1)
    if isinstance(store, SumsUpRuns):
        return await log.engine.read(store.count(up_to))
    return len(await log.find(up_to))


async def states(log: RunService) -> dict[RunState, int]:
    """Return the number of runs in each state."""
    return {state: await count(log, RunFilter(state)) for state in RunState}


async def failures(log: RunService) -> list[FailureRow]:
    """Return the newest dead letters."""
    store = log.engine.store
    if isinstance(store, SumsUpRuns):
        return await log.engine.read(store.failures(MOST))
    return [_failure(run) for run in await log.find(RunFilter(RunState.FAILED, limit=MOST))]


def _failure(run: StoredSummary) -> FailureRow:
    row, error = run.row, run.row.error or ErrorInfo("", "")
    return FailureRow(row.id, row.task, error.type, error.message, run.created_at, row.finished_at or 0.0)


async def standing_still(log: RunService) -> list[str]:
    """Return warnings about pending runs that no live worker is able to execute."""
    nobody_can = about_unreadable(await unreadable(log))
    return [*await _unknown_tasks(log), *filter(None, [nobody_can])]


async def _unknown_tasks(log: RunService) -> list[str]:
    known = known_tasks(await workers_of(log))
    store = log.engine.store
    names = await log.engine.read(store.task_names()) if isinstance(store, ListsNames) else []
    unknown = [name for name in names if name not in known]
    waiting = [name for name in unknown if await log.find(RunFilter(RunState.PENDING, task=name, limit=1))]
    if not waiting:
        return []
    if not known:
        return ["No worker is alive. Start one to execute the pending runs."]
    return [f"No live worker knows the task {name}. Start one that imports it." for name in waiting]


async def why_it_waits(log: RunService, run: RunRecord) -> str:
    """Explain why no worker is executing the run. Return an empty string if it is running or has ended."""
    if run.state is RunState.WAITING and run.waiting is not None:
        held = await log.held_among(run.waiting.run_ids)
        told = f"It waits for {awaited(run.waiting, held)}. No worker executes it meanwhile."
        if run.waiting.kind is not MarkKind.SIGNAL:
            return told
        return f"{told} Your application sends that signal; if it got lost, 'effectlog show' has the command."
    if run.state is RunState.HELD:
        asked = [question.effect_key for question in run.questions if question.open]
        keys = [*(effect.key for effect in run.effects if effect.in_doubt), *asked]
        named = ", ".join(keys[:_NAMED]) or "An effect of this run"
        more = f" and {len(keys) - _NAMED:,} more" if len(keys) > _NAMED else ""
        return f"{named}{more} {'wait' if len(keys) > 1 else 'waits'} for a decision."
    if run.state is not RunState.PENDING:
        return ""
    workers = await workers_of(log)
    if run.task not in known_tasks(workers):
        alive = any(worker.alive for worker in workers)
        return f"No live worker knows the task {run.task}." if alive else "No worker is alive."
    if run.due_at.timestamp() > log.engine.store.clock.wall():
        return f"It is due {ago(run.due_at)}."
    summary = await log.summary(run.id)
    return f"It is due, and {(await notes_about(log, [summary])).why_not_begun(summary)}."
