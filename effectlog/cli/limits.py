"""The ``limits`` command, which lists the rate limits of destinations."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from effectlog.cli.open_store import open_to_read, run
from effectlog.cli.options import json_option, store_option
from effectlog.cli.output import echo
from effectlog.cli.tables import Column, table
from effectlog.printable import ago, moment, pace
from effectlog.runs.json_output import dumps

if TYPE_CHECKING:
    from effectlog.model import LimitRecord

_COLUMNS = (
    Column("LIMIT", flexible=True),
    Column("RATE"),
    Column("BURST"),
    Column("PAUSED UNTIL"),
    Column("A NEW REQUEST GOES"),
)


@click.command()
@json_option
@store_option
def limits(as_json: bool, store: str) -> None:
    """List the rate limits of destinations, any pauses they requested, and when a new request may start."""

    async def look() -> list[LimitRecord]:
        async with open_to_read(store) as log:
            return await log.list_limits()

    found = run(look())
    if as_json:
        echo(dumps(found))
    elif found:
        echo(table(_COLUMNS, [_row(limit) for limit in found]))
    else:
        echo(
            "no limits: only effects with destination= have a rate limit. It is stored on the first "
            "request to a destination with rate=, or when the destination asks for a pause"
        )


def _row(limit: LimitRecord) -> tuple[object, ...]:
    paused = "" if limit.paused_until is None else moment(limit.paused_until)
    goes = "now" if limit.queue_until is None and limit.paused_until is None else ago(limit.free_at)
    return limit.name, pace(limit.per_second), limit.burst, paused, goes
