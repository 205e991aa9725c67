"""The ``ask`` command, which makes workers look up effects in doubt again."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from effectlog.cli.doubt_details import nothing_found
from effectlog.cli.loading import load
from effectlog.cli.open_store import open_log, run
from effectlog.cli.options import (
    destination_option,
    json_option,
    moment,
    print_parsed_times,
    requested_before_option,
    store_option,
)
from effectlog.cli.output import echo
from effectlog.printable import counted, one_line
from effectlog.runs.decisions.ask import ask as look_up_again
from effectlog.runs.decisions.ask import looked_up
from effectlog.runs.decisions.doubts import doubt_filter
from effectlog.runs.json_output import dumps
from effectlog.runs.unserved import served_tasks

if TYPE_CHECKING:
    from effectlog.runs.decisions.ask import Asked


@click.command()
@click.argument("module", metavar="MODULE")
@click.option(
    "--effect", required=True, metavar="NAME", help="The effect's stored name or its suffix, such as pay."
)
@destination_option
@requested_before_option
@json_option
@store_option
def ask(
    module: str, effect: str, destination: str | None, before: str | None, as_json: bool, store: str
) -> None:
    """Have workers look up effects in doubt again, if they are held or waiting for their next look-up.

    Use this after a provider's outage. MODULE declares the effect and its look-up. Each run is executed again
    with a fresh look-up budget. This does not use up an attempt or resend recorded effects.
    """
    load(module)
    effects = looked_up(effect)
    until = None if before is None else moment(before, "--before")
    print_parsed_times(as_json=as_json)

    async def request_look_ups() -> tuple[Asked, str]:
        async with open_log(store) as log:
            told = await look_up_again(log.run_service, doubt_filter(destination, None, until), effects)
            if as_json or (told.skipped and not told.asked):
                return told, ""
            if not told.asked:
                return told, await nothing_found(log)
            workers = await log.run_service.engine.read(served_tasks(log.run_service))
            return told, "" if workers else f"no worker is alive: start one with 'effectlog worker {module}'"

    told, more = run(request_look_ups())
    if as_json:
        echo(dumps({"effects": told.effects, "asked": told.asked, "skipped": dict(told.skipped)}))
        return
    names = ", ".join(map(one_line, told.effects))
    echo(f"{counted(told.asked, 'doubt')} of {names} will be looked up by the workers")
    for why, count in told.skipped.items():
        echo(f"skipped {count:,}: {one_line(why)}")
    if more:
        echo(more)
