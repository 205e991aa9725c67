"""The ``enqueue`` command, which creates a run of a task."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from effectlog.cli.arguments import call_arguments, json_arguments
from effectlog.cli.loading import find_task
from effectlog.cli.open_store import open_log, run
from effectlog.cli.options import json_option, store_option
from effectlog.cli.output import echo
from effectlog.codec.digits import as_floats
from effectlog.decorators.task import spec_of
from effectlog.errors import IdempotencyConflict
from effectlog.printable import shown
from effectlog.runs.json_output import dumps
from effectlog.runs.named import check_key

if TYPE_CHECKING:
    from collections.abc import Sequence

    from effectlog.runs.run import Run


@click.command()
@click.argument("task", metavar="MODULE:TASK")
@click.argument("arguments", metavar="[ARGS_JSON]", default="[]")
@click.option("--key", metavar="K", help="Idempotency key. Enqueuing the same key again creates no new run.")
@json_option
@store_option
def enqueue(task: str, arguments: str, key: str | None, as_json: bool, store: str) -> None:
    """Create a run of a task and print its id.

    ARGS_JSON is an array of positional arguments or an object of keyword arguments. Each JSON value is
    converted to its parameter's annotated type, such as a date, UUID or dataclass. Use @FILE to read the
    arguments from a file, or - for standard input.
    """
    given = json_arguments(arguments, "ARGS_JSON")
    found = find_task(task)
    args, kwargs = call_arguments(found, given)
    spec = spec_of(found)

    async def make() -> None:
        async with open_log(store, create=True) as log:
            await check_key(log.run_service, key, [f"task:{name}" for name in (spec.name, *spec.aliases)])
            keyed = found.with_options(idempotency_key=key)
            try:
                made = await log.enqueue(keyed, *args, **kwargs)
            except IdempotencyConflict:
                # Older builds parsed 19.90 as Decimal("19.9"). The same command must still match their runs.
                rounded, named = call_arguments(found, as_floats(given))
                made = await log.enqueue(keyed, *rounded, **named)
            await print_made([made], key, as_json=as_json)

    run(make())


async def print_made(runs: Sequence[Run[Any]], key: str | None, *, as_json: bool, many: bool = False) -> None:
    if as_json:
        records = [await made.record() for made in runs]
        echo(dumps(records if many else records[0]))
    else:
        for made in runs:
            echo(made.id)
    if not all(made.created for made in runs):
        echo(f"effectlog: key {shown(key)} already has a run; nothing was added", err=True)
