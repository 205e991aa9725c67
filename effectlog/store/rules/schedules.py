"""Defines how schedules are declared, ticked, paused and resumed.

A tick creates its run and advances the schedule atomically, and only if the schedule is unchanged since the
caller read it. Exactly one worker therefore creates the run, and a crash can't leave a tick half done.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from datetime import UTC, datetime, tzinfo
from typing import NamedTuple

from msgspec.structs import replace

from effectlog.errors import ConfigurationError
from effectlog.store import commands as c
from effectlog.store.rows import ScheduleRow
from effectlog.store.rules.holds_and_waits import FOREVER
from effectlog.store.rules.runs import create
from effectlog.store.working_set import WorkingSet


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


# --- Cron expressions and missed ticks ----------------------------------------------------------------------
# Expressions follow Debian's cron, in the schedule's time zone. A time skipped by a clock change ticks right
# after the gap, and a repeated time ticks once. Only wildcards (``*/30``) follow the wall clock through a
# change. An interval ticks at its multiples since the epoch, so that all workers agree.

MISSED_AFTER = 60.0
"""Seconds after which a tick without a run counts as missed."""
MOST = 100
"""The maximum number of missed ticks that get runs at once."""
_FIELDS = 5
_FIRST_LOOK, _LONGER = 3600.0, 4


class Due(NamedTuple):
    """The ticks that need runs, and the times of the last processed tick and the next tick."""

    ticks: tuple[float, ...]
    last_at: float
    next_at: float


def interval(seconds: int) -> str:
    return f"every {seconds} s"


def zone(name: str) -> tzinfo:
    """Return the named time zone. Raises ConfigurationError if this machine doesn't know it."""
    from zoneinfo import ZoneInfo  # noqa: PLC0415 - most tasks have no schedule

    if name == "UTC":
        return UTC
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError) as error:
        raise ConfigurationError(
            f"timezone={name!r} is not known here; give a name such as 'Europe/Paris' (install tzdata if "
            "the system has no time zone database)"
        ) from error


def ticks_after(expression: str, timezone: str, after: float) -> Iterator[float]:
    """Return an iterator over the schedule's tick times later than ``after``.

    Raises ConfigurationError if the expression is invalid or never matches.
    """
    if expression.startswith("every "):
        step = int(expression.split()[1])
        return (float(number * step) for number in itertools.count(int(after // step) + 1))
    return _cron_ticks(expression, zone(timezone), after)


def _cron_ticks(expression: str, where: tzinfo, after: float) -> Iterator[float]:
    from cronsim import CronSim, CronSimError  # noqa: PLC0415 - most tasks have no schedule

    if len(expression.split()) != _FIELDS:
        raise ConfigurationError(
            f"{expression!r} is not a cron expression; give five fields (minute, hour, day of the month, "
            "month, day of the week) as in '30 2 * * *', a name such as '@daily', or a timedelta"
        )
    try:
        found = CronSim(expression, datetime.fromtimestamp(after, where))
        first = next(found, None)
    except CronSimError as error:
        raise ConfigurationError(f"{expression!r} can't be read as a cron expression: {error}") from error
    if first is None:
        raise ConfigurationError(f"{expression!r} never comes true, so its task would never run")
    # In a repeated hour, CronSim starts with the first occurrence, which may be in the past.
    return (at for tick in itertools.chain((first,), found) if (at := tick.timestamp()) > after)


def next_tick(expression: str, timezone: str, after: float) -> float:
    return next(ticks_after(expression, timezone, after), FOREVER)


def due_ticks(schedule: ScheduleRow, now: float) -> Due | None:
    """Return the schedule's due ticks, or None if it is paused or its next tick is in the future.

    Normally each tick gets a run. If a tick is over a minute old, ``missed`` selects which ticks get runs:
    the newest one, the newest hundred, or only those under a minute old. With ``overlap="skip"``, only the
    newest selected tick gets a run.
    """
    if schedule.paused or schedule.next_at > now:
        return None
    found = _newest(schedule, now)
    in_time = [tick for tick in found if tick >= now - MISSED_AFTER]
    wanted = found
    if schedule.missed == "none":
        wanted = in_time
    elif schedule.missed == "last" and len(in_time) < len(found):
        wanted = found[-1:]
    if schedule.overlap == "skip":
        wanted = wanted[-1:]
    last_at = found[-1] if found else schedule.next_at
    next_at = next_tick(schedule.expression, schedule.timezone, max(now, last_at))
    return Due(tuple(wanted), last_at, next_at)


def is_ahead(schedule: ScheduleRow, now: float) -> bool:
    """Whether the stored next tick is too far ahead, because a fast clock has since been set back."""
    try:
        return schedule.next_at > next_tick(schedule.expression, schedule.timezone, now + MISSED_AFTER)
    except ConfigurationError:  # The worker that declared the schedule can parse it; this one can't.
        return False


def _newest(schedule: ScheduleRow, now: float) -> list[float]:
    """Return the latest ``MOST`` due ticks, without iterating over years of older ones."""
    span = _FIRST_LOOK
    while True:
        first = max(schedule.next_at, now - span)
        later = ticks_after(schedule.expression, schedule.timezone, first - 1)
        found = [tick for tick in itertools.takewhile(lambda tick: tick <= now, later) if tick >= first]
        if len(found) >= MOST or first == schedule.next_at:
            return found[-MOST:]
        span *= _LONGER
