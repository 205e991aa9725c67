"""The pages about the whole store: what needs a person, workers and schedules."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace
from starlette.exceptions import HTTPException
from starlette.responses import RedirectResponse

from effectlog.clock import utc
from effectlog.doctor.examination import about_unreadable, known_tasks, unreadable, workers_of
from effectlog.doctor.run_notes import notes_about
from effectlog.model import ErrorInfo, MarkKind, RunState, error_path
from effectlog.printable import ago, awaited
from effectlog.runs.records import folded
from effectlog.store.protocol import FailureRow, ListsNames, RunFilter, SumsUpRuns
from effectlog.ui.access import Action, Visitor, digest
from effectlog.ui.render import page

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime

    from starlette.requests import Request
    from starlette.responses import Response

    from effectlog.log import EffectLog
    from effectlog.model import RunRecord
    from effectlog.runs.service import RunService
    from effectlog.store.rows import StoredSummary


# --- Counts and status messages for the web page; counting stops at ``MOST`` to bound its cost --------------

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


# --- Groups dead letters by their cause ---------------------------------------------------------------------


class Cause(NamedTuple):
    """A group of dead letters whose errors are identical apart from numbers and ids."""

    id: str
    """The hash that identifies this cause in links and forms."""
    error: str
    rows: tuple[FailureRow, ...]
    """The dead letters, newest first."""

    @property
    def message(self) -> str:
        """The error message of the newest dead letter."""
        return self.rows[0].error_message or ""

    @property
    def tasks(self) -> list[str]:
        return sorted({row.task for row in self.rows})

    @property
    def last(self) -> datetime:
        """The time of the most recent failure."""
        return utc(max(row.finished_at for row in self.rows))


async def causes(log: RunService) -> list[Cause]:
    """Return the causes of the newest dead letters, most frequent first."""
    # Use a thread: grouping 10,000 long messages takes seconds and would block the application's event loop.
    return await asyncio.to_thread(by_cause, await failures(log))


async def cause_of(log: RunService, cause_id: str) -> Cause | None:
    """Return the cause with this id, or None if it no longer matches any dead letter."""
    return next((cause for cause in await causes(log) if cause.id == cause_id), None)


def by_cause(failures: Iterable[FailureRow]) -> list[Cause]:
    """Group the failures by cause, largest group first."""
    groups: dict[tuple[str, str], list[FailureRow]] = {}
    for row in failures:
        alike = error_path(row.error_type or ""), folded(row.error_message or "")
        groups.setdefault(alike, []).append(row)
    found = [Cause(digest(*alike), alike[0], tuple(rows)) for alike, rows in groups.items()]
    return sorted(found, key=lambda cause: len(cause.rows), reverse=True)


# --- The home page, which lists everything that needs an operator's attention -------------------------------

_DOUBTS = 50
_CAUSES = 50
_QUESTIONS = 50


async def needs_you(request: Request) -> Response:
    """Show open questions, open doubts, dead letters grouped by cause, and runs that no worker can start."""
    visitor = Visitor(request)
    await visitor.require(Action.LOOK)
    log: EffectLog = request.app.state.log
    open_doubts, dead, questions, still, counts = await asyncio.gather(
        log.list_doubts(limit=4 * _DOUBTS),
        causes(log.run_service),
        log.list_questions(limit=_QUESTIONS),
        standing_still(log.run_service),
        states(log.run_service),
    )
    doubts = [doubt for doubt in open_doubts if doubt.next_look is None]
    return page(
        request,
        "needs_you.html",
        questions=questions,
        more_questions=len(questions) == _QUESTIONS,
        may_approve=await visitor.may_each(Action.APPROVE, [question.effect for question in questions]),
        values=await visitor.may(Action.VALUES),
        doubts=doubts[:_DOUBTS],
        more_doubts=len(doubts) > _DOUBTS or len(open_doubts) == 4 * _DOUBTS,
        answering=len(open_doubts) - len(doubts),
        causes=dead[:_CAUSES],
        more_causes=len(dead) - _CAUSES,
        still=still,
        states=counts,
        most=MOST,
        may_resolve=await visitor.may_each(Action.RESOLVE, [d.effect.name for d in doubts[:_DOUBTS]]),
        may_retry=await visitor.may(Action.RETRY),
    )


# --- The pages that list workers and rate limits ------------------------------------------------------------


async def workers(request: Request) -> Response:
    """List every worker that is currently registered in the store."""
    await Visitor(request).require(Action.LOOK)
    log: EffectLog = request.app.state.log
    found = await workers_of(log.run_service)
    return page(request, "workers.html", workers=found, still=await standing_still(log.run_service))


async def limits(request: Request) -> Response:
    """List each destination's rate limit and the time at which its next request may start."""
    await Visitor(request).require(Action.LOOK)
    log: EffectLog = request.app.state.log
    return page(request, "limits.html", limits=await log.list_limits())


# --- The pages that list, pause and resume task schedules ---------------------------------------------------


async def schedules(request: Request) -> Response:
    visitor = Visitor(request)
    await visitor.require(Action.LOOK)
    log: EffectLog = request.app.state.log
    found = await log.list_schedules()
    may_pause = {schedule.task: await visitor.may(Action.PAUSE, schedule.task) for schedule in found}
    return page(request, "schedules.html", schedules=found, may_pause=may_pause)


async def pause(request: Request) -> Response:
    return await _act(request, "pause")


async def resume(request: Request) -> Response:
    return await _act(request, "resume")


async def _act(request: Request, act: str) -> Response:
    log: EffectLog = request.app.state.log
    task = request.path_params["task"]
    await Visitor(request).require(Action.PAUSE, task)
    schedule = next((schedule for schedule in await log.list_schedules() if schedule.task == task), None)
    if schedule is None:
        raise HTTPException(404, f"No schedule exists for task {task!r}.")
    if request.method != "POST":
        return page(request, "act_on_schedule.html", act=act, schedule=schedule)
    await (log.pause(task) if act == "pause" else log.resume(task))
    return RedirectResponse(f"{request.scope.get('root_path', '')}/schedules", 303)
