"""The ``resume`` command, which resumes a task's schedule."""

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
