"""The commands ``schedules``, ``pause`` and ``resume``."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from effectlog.cli.open_log import open_log, open_to_read, run
from effectlog.cli.options import json_option, store_option
from effectlog.cli.output import Column, echo, short_id, table
from effectlog.printable import ago, counted, moment, one_line
from effectlog.runs.records import dumps

if TYPE_CHECKING:
    from effectlog.model import ScheduleRecord


# --- The ``schedules`` command, which lists the schedules of tasks ------------------------------------------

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


# --- The ``pause`` command, which pauses a task's schedule --------------------------------------------------


@click.command()
@click.argument("task", metavar="TASK")
@json_option
@store_option
def pause(task: str, as_json: bool, store: str) -> None:
    """Pause a task's schedule, so that it creates no runs until it is resumed.

    The schedule stays paused across deployments. Existing runs are not affected.
    """

    async def change() -> None:
        async with open_log(store) as log:
            await log.pause(task)

    run(change())
    told = dumps({"task": task, "paused": True})
    echo(told if as_json else f"the schedule of {one_line(task)} is paused")


# --- The ``resume`` command, which resumes a task's schedule ------------------------------------------------


@click.command()
@click.argument("task", metavar="TASK")
@json_option
@store_option
def resume(task: str, as_json: bool, store: str) -> None:
    """Resume a task's schedule from the current time.

    Ticks that were missed during the pause are skipped.
    """

    async def change() -> None:
        async with open_log(store) as log:
            await log.resume(task)

    run(change())
    told = dumps({"task": task, "paused": False})
    echo(told if as_json else f"the schedule of {one_line(task)} resumes from now")
