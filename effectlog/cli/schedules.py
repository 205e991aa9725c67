"""The ``schedules`` command, which lists the schedules of tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from effectlog.cli.open_store import open_to_read, run
from effectlog.cli.options import json_option, store_option
from effectlog.cli.output import echo
from effectlog.cli.tables import Column, short_id, table
from effectlog.printable import ago, counted, moment
from effectlog.runs.json_output import dumps

if TYPE_CHECKING:
    from effectlog.model import ScheduleRecord

_COLUMNS = (
    Column("TASK", flexible=True),
    Column("EVERY"),
    Column("ZONE"),
    Column("NEXT"),
    Column("LAST"),
    Column("ITS RUN", flexible=True),
)


@click.command()
@json_option
@store_option
def schedules(as_json: bool, store: str) -> None:
    """List task schedules with their next tick, last tick and last run."""

    async def look() -> list[ScheduleRecord]:
        async with open_to_read(store) as log:
            return await log.list_schedules()

    found = run(look())
    if as_json:
        echo(dumps(found))
    elif found:
        echo(table(_COLUMNS, [_row(schedule) for schedule in found]))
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
