"""The command ``schedules``."""

from __future__ import annotations

from effectlog._base.model import ScheduleRecord
from effectlog._base.printable import counted, moment
from effectlog._tools.operator.formats import ago
from effectlog._tools.operator.run_keys import run_keys
from effectlog.cli.command import Invocation, command
from effectlog.cli.json_output import dumps
from effectlog.cli.output import Column, echo, short_id, table
from effectlog.log import EffectLog

_COLUMNS = (
    Column("TASK", flexible=True),
    Column("EVERY"),
    Column("ZONE"),
    Column("NEXT"),
    Column("LAST"),
    Column("ITS RUN", flexible=True),
    Column("KEY", flexible=True, keeps_end=True),
)


@command
def schedules(cli: Invocation) -> None:
    """List task schedules with their next tick, last tick and last run."""

    async def look(log: EffectLog) -> tuple[list[ScheduleRecord], dict[str, str]]:
        found = await log.list_schedules()
        return found, await run_keys(log.run_service, filter(None, (one.last_run for one in found)))

    found, keys = cli.read(look)
    if cli.as_json:
        echo(dumps(found))
    elif found:
        echo(table(_COLUMNS, [(*_row(one), keys.get(one.last_run or "")) for one in found]))
    else:
        echo("no schedules; a worker stores a schedule for each task with every=")


def _row(schedule: ScheduleRecord) -> tuple[object, ...]:
    every = schedule.expression.removeprefix("every ")
    next_at = "paused" if schedule.paused else f"{moment(schedule.next_at)} ({ago(schedule.next_at)})"
    last_at = "never" if schedule.last_at is None else ago(schedule.last_at)
    return schedule.task, every, schedule.timezone, next_at, last_at, _last_run(schedule)


def _last_run(schedule: ScheduleRecord) -> str:
    if schedule.last_run is None:
        return ""
    skipped = f", {counted(schedule.skipped, 'tick')} skipped for it" if schedule.skipped else ""
    return f"{short_id(schedule.last_run)} {schedule.last_state or 'purged'}{skipped}"
