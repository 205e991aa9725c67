"""List, pause and resume schedules."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from effectlog.clock import utc
from effectlog.decorators.task import spec_of
from effectlog.errors import ConfigurationError
from effectlog.model import ScheduleRecord
from effectlog.store import commands as c
from effectlog.store.rules.cron import next_tick
from effectlog.validation import check_name

if TYPE_CHECKING:
    from effectlog.runs.service import RunService
    from effectlog.store.rows import ScheduleRow


async def list_schedules(log: RunService) -> list[ScheduleRecord]:
    return [_record(row) for row in await log.engine.read(log.engine.store.schedules())]


async def set_paused(log: RunService, task: Any, *, paused: bool) -> None:
    """Pause or resume a task's schedule. Raises ConfigurationError if the store has no such schedule."""
    name = check_name("a task's name", task) if isinstance(task, str) else spec_of(task).name
    rows = await log.engine.read(log.engine.store.schedules())
    for row in rows:
        if name in (row.task, *row.aliases):
            next_tick(row.expression, row.timezone, log.engine.store.clock.wall())  # Raises if invalid.
    (outcome,) = await log.engine.commit(c.PauseSchedule(name, paused))
    if isinstance(outcome, c.Refused):
        known = ", ".join(row.task for row in rows) or "none"
        raise ConfigurationError(
            f"task {name} has no schedule on this store; scheduled tasks: {known}. To store the schedule, "
            "start a worker that declares the task with every="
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
