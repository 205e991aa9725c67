"""The ``backup`` command, which copies a store while it is in use."""

from __future__ import annotations

import click

from effectlog.cli.open_store import open_log, run
from effectlog.cli.options import json_option, store_option
from effectlog.cli.output import echo
from effectlog.inputs.paths import path_flaw
from effectlog.runs.json_output import dumps


@click.command()
@click.argument("file")
@json_option
@store_option
def backup(file: str, as_json: bool, store: str) -> None:
    """Copy an SQLite store into a new FILE while the store is in use. For PostgreSQL, use its own tools."""
    if flaw := path_flaw(file):
        raise click.BadParameter(f"{file!r} {flaw}; correct the name", param_hint="FILE")

    async def copy() -> None:
        async with open_log(store) as log:
            await log.backup(file)

    run(copy())
    if as_json:
        echo(dumps({"file": file}))
        return
    echo(f"{file}: a complete copy of the store, ready to open")
