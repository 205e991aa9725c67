"""The ``pause`` command, which pauses a task's schedule."""

from __future__ import annotations

import click

from effectlog.cli.open_store import open_log, run
from effectlog.cli.options import json_option, store_option
from effectlog.cli.output import echo
from effectlog.printable import one_line
from effectlog.runs.json_output import dumps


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
