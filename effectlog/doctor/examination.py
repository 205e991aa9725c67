"""Collects health data about the store, workers and runs, without writing to the store."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from effectlog.clock import utc
from effectlog.doctor.facts import Health, PendingFacts
from effectlog.doctor.findings import problems
from effectlog.doctor.places import slot_usage
from effectlog.doctor.workers import known_tasks, workers_of
from effectlog.model import UNREADABLE_HERE, MarkKind, RunState
from effectlog.runs.aftermath import aftermath_among
from effectlog.runs.records import run_summary
from effectlog.store.protocol import CountsDeadLetters, ListsDoubts, RunFilter
from effectlog.store.rings import ring_of
from effectlog.store.rules.cron import is_ahead

if TYPE_CHECKING:
    from datetime import timedelta

    from effectlog.doctor.places import SlotUsage
    from effectlog.model import RunSummary
    from effectlog.runs.service import RunService
    from effectlog.store.rows import StoredDoubt

_NEWEST = 500
"""Maximum number of pending or waiting runs to inspect individually."""
_DEAD = 100
"""Maximum number of dead letters to check for later effects of ``on_dead=`` runs."""
_DOUBTS = 5_000
"""Maximum number of effects in doubt to inspect, oldest first."""
_APART = frozenset({"states", "pending", "waiting_tasks", "oldest_doubt_at", "clock", "without_session"})


async def examine(log: RunService, since: timedelta) -> Health:
    """Collect health data and identify problems. Ignore dead letters that are older than ``since``."""
    store = log.engine.store
    health: dict[str, Any] = await log.engine.read(store.health())
    lapsed = await log.engine.read(log.lapsed())
    workers = await workers_of(log, {run.owner for run in lapsed}, health.get("without_session", ()))
    known = known_tasks(worker for worker in workers if not worker.silent)
    places = await slot_usage(log, [row["task"] for row in health["pending"]], workers)
    now = store.clock.wall()
    pending = [
        await _pending(log, row, places[row["task"]], now, known=row["task"] in known)
        for row in health["pending"]
    ]
    all_schedules = await log.engine.read(store.schedules())
    schedules = [row for row in all_schedules if not row.paused]
    doubt, left = health["oldest_doubt_at"], await _left_in_doubt(log)
    failed_after = now - since.total_seconds()
    dead = [
        one
        for one in left
        if one.run.state is RunState.FAILED and (one.run.finished_at or 0.0) >= failed_after
    ]
    found = Health(
        store={name: value for name, value in health.items() if name not in _APART},
        clock={"clock": health.get("clock"), "wall": utc(now)},
        states=health["states"],
        pending=tuple(pending),
        workers=workers,
        stuck=tuple(run.id for run in lapsed),
        held=tuple(run.row.id for run in await log.find(RunFilter(RunState.HELD))),
        oldest_doubt_at=None if doubt is None else utc(doubt),
        dead_letters=(dead_letters := await _dead_letters(log, failed_after)),
        dead_in_doubt=len(dead),
        doubts=len(left),
        questions=len(await log.open_questions()),
        aftermath=await aftermath_among(log, RunFilter(RunState.FAILED), limit=_DEAD)
        if dead_letters
        else None,
        unreadable=await unreadable(log),
        ring=await _ring(log, health),
        unserved_waits={
            task: count for task, count in health.get("waiting_tasks", {}).items() if task not in known
        },
        unserved_schedules=tuple(row.task for row in schedules if row.task not in known),
        paused=tuple(row.task for row in all_schedules if row.paused),
        schedules_ahead=tuple(row.task for row in schedules if is_ahead(row, now)),
    )
    found.problems.extend(problems(found, now, _typed(since)))
    return found


def _typed(span: timedelta) -> str:
    """Format a duration as a value for ``--since``."""
    seconds = round(span.total_seconds())
    return f"{seconds}s" if seconds % 86400 else f"{seconds // 86400}d"


async def _left_in_doubt(log: RunService) -> list[StoredDoubt]:
    """Return the doubts, among the oldest ``_DOUBTS``, that no attempt will resolve without an operator."""
    store = log.engine.store
    if not isinstance(store, ListsDoubts):
        return []
    found = await log.engine.read(store.unsettled(_DOUBTS))
    return [doubt for doubt in found if doubt.run.state.settled]


async def _dead_letters(log: RunService, since: float) -> dict[str, int]:
    store = log.engine.store
    if not isinstance(store, CountsDeadLetters):
        return {}
    return await log.engine.read(store.dead_letters(since))


async def _ring(log: RunService, health: dict[str, Any]) -> tuple[str, ...]:
    """Return a cycle of runs that wait for each other, searching only the newest waiting runs."""
    if not health.get("waiting", {}).get(MarkKind.RESULT):
        return ()
    found = await log.find(RunFilter(RunState.WAITING, limit=_NEWEST))
    left = {run.row.id: run.awaited for run in found if run.awaited}
    while ends := [run_id for run_id, awaited in left.items() if left.keys().isdisjoint(awaited)]:
        for run_id in ends:
            del left[run_id]
    for run_id, awaited in left.items():  # Each remaining run is in a cycle or waits for a run in a cycle.
        if ring := await log.engine.read(ring_of(log.engine.store, run_id, awaited)):
            return (run_id, *ring)
    return ()


async def unreadable(log: RunService) -> tuple[RunSummary, ...]:
    """Return recent pending runs that workers released repeatedly because they could not decode the data."""
    found = await log.find(RunFilter(RunState.PENDING, limit=_NEWEST))
    given_back = [one for one in found if one.row.error and one.row.error.type == UNREADABLE_HERE]
    return tuple(run_summary(one) for one in given_back if one.attempts > 1)


async def _pending(
    log: RunService, row: dict[str, Any], places: SlotUsage, now: float, *, known: bool
) -> PendingFacts:
    waits = places.awaited() if known and row["due_at"] <= now else ""
    if not waits and known and places.running:
        newest = await log.find(RunFilter(RunState.PENDING, row["task"], limit=1))
        waits = places.awaited(key_busy=any(run.key_busy for run in newest))
    return PendingFacts(row["task"], row["count"], utc(row["due_at"]), known, places.running > 0, waits)
