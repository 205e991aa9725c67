"""Creates the runs of scheduled tasks when their ticks are due, and lists and pauses schedules.

There is no leader and no scheduler thread. Every worker that declares the task submits the tick, and the
store accepts only the first submission.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any

from effectlog._base.model import ScheduleRecord
from effectlog._base.validation import check_name
from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.decorators.task import spec_of
from effectlog._core.engine.engine import Engine
from effectlog.clock import utc
from effectlog.errors import ConfigurationError
from effectlog.store import commands as c
from effectlog.store.rows import ScheduleRow
from effectlog.store.rules.schedules import MISSED_AFTER, due_ticks, next_tick, zone

logger = logging.getLogger("effectlog")


type MakeRun = Callable[[TaskSpec, datetime], c.CreateRuns]
"""A function that builds the command to create one tick's run."""

INTERVAL = 1.0
"""Maximum seconds between schedule checks, because a schedule or the clock may have changed."""
_AGAIN = 0.02
"""Seconds until the next check after another worker took a tick first."""


class Ticker:
    def __init__(self, engine: Engine, make_run: MakeRun) -> None:
        self._next_look = 0.0
        """The monotonic time of the next schedule check."""
        self._engine = engine
        self._make_run = make_run
        self._declared: dict[str, c.Schedule | None] = {}
        self._unreadable: set[tuple[str, str]] = set()

    async def declare(self, tasks: Mapping[str, TaskSpec]) -> None:
        """Replace the stored schedules of these tasks. The change is durable on return."""
        declared = {name: spec.schedule for name, spec in tasks.items()}
        if declared == self._declared:
            return
        schedules = {schedule.task: schedule for schedule in declared.values() if schedule is not None}
        await self._engine.commit(c.PutSchedules(tuple(declared), tuple(schedules.values())))
        self._declared = declared

    async def tick(self, tasks: Mapping[str, TaskSpec]) -> tuple[bool, float]:
        """Tick due schedules. Return whether this created runs, and the monotonic time to call again."""
        created = time.monotonic() >= self._next_look and await self._create_runs(tasks)
        return created, self._next_look

    async def _create_runs(self, tasks: Mapping[str, TaskSpec]) -> bool:
        self._next_look = time.monotonic() + INTERVAL
        await self.declare(tasks)  # A newly imported module may have declared more tasks.
        if not any(self._declared.values()):
            return False
        store = self._engine.store
        rows = [row for row in await self._engine.read(store.schedules()) if self._declared.get(row.task)]
        now = store.clock.wall()
        ticks = [tick for row in rows if (tick := self._due(row, tasks[row.task], now)) is not None]
        outcomes = await self._engine.commit(*ticks) if ticks else []
        for tick, outcome in zip(ticks, outcomes, strict=True):
            _log_tick(tick, outcome, now)
        self._set_next_look(rows, ticks, outcomes, now)
        return any(isinstance(outcome, c.Ticked) and outcome.run_ids for outcome in outcomes)

    def _due(self, row: ScheduleRow, spec: TaskSpec, now: float) -> c.Tick | None:
        try:
            due = due_ticks(row, now)
            if due is None:
                return None
            where = zone(row.timezone)
            runs = tuple(self._make_run(spec, datetime.fromtimestamp(tick, where)) for tick in due.ticks)
        except ConfigurationError as error:  # Another release or machine declared this schedule.
            if row.seen[1:] not in self._unreadable:
                self._unreadable.add(row.seen[1:])
                logger.error("effectlog: the schedule of %s makes no runs here: %s", row.task, error)  # noqa: TRY400
            return None
        return c.Tick(row.task, row.seen, runs, due.last_at, due.next_at)

    def _set_next_look(
        self, rows: Sequence[ScheduleRow], ticks: Sequence[c.Tick], outcomes: Sequence[c.Outcome], now: float
    ) -> None:
        moved = {tick.task: tick.next_at for tick in ticks}
        next_in = [moved.get(row.task, row.next_at) - now for row in rows if not row.paused]
        if any(isinstance(outcome, c.Refused) for outcome in outcomes):
            next_in.append(_AGAIN)
        ahead = [seconds for seconds in next_in if seconds > 0]
        self._next_look = time.monotonic() + min([INTERVAL, *ahead])


def _log_tick(tick: c.Tick, outcome: c.Outcome, now: float) -> None:
    if not isinstance(outcome, c.Ticked):
        return
    first, _, timezone = tick.seen
    if outcome.skipped_for is not None:
        logger.warning(
            "effectlog: %s skips its tick of %s: run %s of an earlier one is not over (overlap='skip')",
            *(tick.task, _shown(tick.last_at, timezone), outcome.skipped_for),
        )
    elif first < now - MISSED_AFTER:
        logger.warning(
            "effectlog: no worker ran %s when it was due, from %s to %s; runs that make up for it: %d (missed=)",
            *(tick.task, _shown(first, timezone), _shown(tick.last_at, timezone), len(outcome.run_ids)),
        )


def _shown(at: float, timezone: str) -> str:
    return datetime.fromtimestamp(at, zone(timezone)).isoformat()


# --- List, pause and resume schedules -----------------------------------------------------------------------


async def list_schedules(engine: Engine) -> list[ScheduleRecord]:
    return [_record(row) for row in await engine.read(engine.store.schedules())]


async def set_paused(engine: Engine, task: Any, *, paused: bool) -> None:
    """Pause or resume a task's schedule. Raises ConfigurationError if the store has no such schedule."""
    name = check_name("a task's name", task) if isinstance(task, str) else spec_of(task).name
    rows = await engine.read(engine.store.schedules())
    for row in rows:
        if name in (row.task, *row.aliases):
            next_tick(row.expression, row.timezone, engine.store.clock.wall())  # Raises if invalid.
    (outcome,) = await engine.commit(c.PauseSchedule(name, paused))
    if isinstance(outcome, c.Refused):
        known = ", ".join(row.task for row in rows) or "none"
        verb = "pause" if paused else "resume"
        raise ConfigurationError(
            f"task {name} has no schedule on this store; scheduled tasks: {known}. To {verb} a destination's "
            f"requests, use 'effectlog {verb} --destination NAME'. To hold back a task's runs, give it a queue= "
            "that no worker serves. If the task has every=, a worker must first store its schedule"
        )


def _record(row: ScheduleRow) -> ScheduleRecord:
    return ScheduleRecord(
        task=row.task,
        expression=row.expression,
        timezone=row.timezone,
        missed=row.missed,
        overlap=row.overlap,
        paused=row.paused,
        next_at=utc(row.next_at),
        last_at=None if row.last_at is None else utc(row.last_at),
        last_run=row.last_run,
        last_state=row.last_state,
        skipped=row.skipped,
    )
