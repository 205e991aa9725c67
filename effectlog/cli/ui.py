"""The ``ui`` command, which serves the web page to the local user."""

from __future__ import annotations

import click

from effectlog.cli.failure import Failure
from effectlog.cli.open_store import open_log, run
from effectlog.cli.options import json_option, store_option
from effectlog.cli.output import echo
from effectlog.runs.json_output import dumps


@click.command()
@click.option(
    "--port", type=click.IntRange(0, 65535), default=8787, show_default=True, metavar="N", help="TCP port."
)
@click.option("--read-only", is_flag=True, help="Allow viewing only; disable all actions.")
@click.option("--values", is_flag=True, help="Show arguments, results and tracebacks too.")
@json_option
@store_option
def ui(port: int, read_only: bool, values: bool, as_json: bool, store: str) -> None:
    """Serve a local web page that shows pending decisions, runs and workers. The printed URL works once."""
    try:
        from effectlog.ui.server import serve  # noqa: PLC0415 - an extra
    except ModuleNotFoundError as error:
        raise Failure(str(error)) from error

    def ready(address: str) -> None:
        echo(dumps({"url": address}) if as_json else f"open {address}")

    async def until_stopped() -> None:
        async with open_log(store) as log:
            await serve(log, port, read_only=read_only, values=values, ready=ready)

    run(until_stopped())
