"""Defines how schedules are declared, ticked, paused and resumed.

A tick creates its run and advances the schedule atomically, and only if the schedule is unchanged since the
caller read it. Exactly one worker therefore creates the run, and a crash can't leave a tick half done.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from effectlog.store import commands as c
from effectlog.store.rows import ScheduleRow
from effectlog.store.rules.cron import next_tick
from effectlog.store.rules.runs import create

if TYPE_CHECKING:
    from effectlog.store.rules.working_set import WorkingSet


def put(working_set: WorkingSet, command: c.PutSchedules) -> c.Outcome:
    """Replace the schedules of these tasks. The most recently started worker's declaration wins.

    An unchanged schedule keeps its next tick. A changed expression continues from now or from the last tick,
    whichever is later. A renamed task keeps a single schedule, under the name that the declaring worker uses,
    even if that is the old name. A paused schedule stays paused.
    """
    kept = set()
    for declared in command.schedules:
        known = _known_as(working_set, (declared.task, *declared.aliases))
        row = _declared(declared, known[0] if known else None, working_set.now)
        for old in known:
            if old.task != row.task:
                working_set.remove_schedule(old.task)
        if working_set.schedules.get(row.task) != row:
            working_set.put_schedule(row)
        kept.add(row.task)
    for task in command.tasks:
        if task in working_set.schedules and task not in kept:
            working_set.remove_schedule(task)
    return c.Done()


def _known_as(working_set: WorkingSet, names: tuple[str, ...]) -> list[ScheduleRow]:
    """Return the schedules stored under these names, then any that list the first name as an alias."""
    rows = working_set.schedules
    found = [rows[name] for name in names if name in rows]
    return found + [row for row in rows.values() if names[0] in row.aliases and row not in found]


def _declared(declared: c.Schedule, before: ScheduleRow | None, now: float) -> ScheduleRow:
    before = before or ScheduleRow(declared.task, "", "", "", "", next_at=now)
    plan = (declared.expression, declared.timezone)
    next_at = before.next_at
    if plan != (before.expression, before.timezone):
        next_at = next_tick(*plan, max(now, before.last_at or now))
    return replace(
        before,
        task=declared.task,
        expression=declared.expression,
        timezone=declared.timezone,
        missed=declared.missed,
        overlap=declared.overlap,
        next_at=next_at,
        aliases=declared.aliases,
    )


def tick(working_set: WorkingSet, command: c.Tick) -> c.Outcome:
    """Create the runs for due ticks, and advance the schedule.

    With ``overlap="skip"``, no run is created while the previous run is unfinished or held. A tick never gets
    a second run, even if an operator resumed the schedule from an earlier time.

    The command is refused as ``CHANGED`` if another worker has taken the tick, or if the schedule was
    changed, paused or removed meanwhile.
    """
    schedule = working_set.schedules.get(command.task)
    if schedule is None or schedule.paused or schedule.seen != command.seen:
        return c.Refused(c.Refusal.CHANGED)
    moved = replace(schedule, last_at=command.last_at, next_at=command.next_at)
    if command.runs and schedule.overlap == "skip" and not _last_run_ended(working_set, schedule):
        working_set.put_schedule(replace(moved, skipped=schedule.skipped + 1))
        return c.Ticked((), skipped_for=schedule.last_run)
    made = [outcome for run in command.runs if isinstance(outcome := create(working_set, run), c.Created)]
    run_ids = tuple(run_id for outcome in made if outcome.created for run_id in outcome.run_ids)
    if run_ids:
        moved = replace(moved, last_run=run_ids[-1], skipped=0)
    working_set.put_schedule(moved)
    return c.Ticked(run_ids)


def _last_run_ended(working_set: WorkingSet, schedule: ScheduleRow) -> bool:
    """Whether the last tick's run has ended or been deleted. A dead letter counts as ended."""
    run = working_set.runs.get(schedule.last_run or "")
    state = schedule.last_state if run is None else run.state
    return state is None or state.ended


def pause(working_set: WorkingSet, command: c.PauseSchedule) -> c.Outcome:
    """Pause a schedule, or resume it from now. Ticks that fell within the pause get no runs.

    Resuming also resets an unpaused schedule whose next tick a fast clock moved too far ahead. The command is
    refused as ``NOT_FOUND`` if the task has no schedule.
    """
    known = _known_as(working_set, (command.task,))
    if not known:
        return c.Refused(c.Refusal.NOT_FOUND)
    schedule = known[0]
    if command.paused:
        working_set.put_schedule(replace(schedule, paused=True))
        return c.Done()
    next_at = next_tick(schedule.expression, schedule.timezone, working_set.now)
    if not schedule.paused:
        next_at = min(next_at, schedule.next_at)  # A tick that is due now is not lost.
    last_at = schedule.last_at if (schedule.last_at or 0.0) <= working_set.now else None
    working_set.put_schedule(replace(schedule, paused=False, next_at=next_at, last_at=last_at))
    return c.Done()
