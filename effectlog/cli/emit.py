"""The ``emit`` command, which creates a run for each task that subscribes to an event."""

from __future__ import annotations

import click

from effectlog.cli.arguments import json_value
from effectlog.cli.enqueue import print_made
from effectlog.cli.open_store import open_log, run
from effectlog.cli.options import json_option, store_option
from effectlog.codec.digits import as_floats
from effectlog.runs.named import check_key


@click.command()
@click.argument("event")
@click.argument("payload", metavar="PAYLOAD_JSON")
@click.option("--key", metavar="K", help="Idempotency key. Emitting the same key again creates no new runs.")
@json_option
@store_option
def emit(event: str, payload: str, key: str | None, as_json: bool, store: str) -> None:
    """Create one run for each task subscribed to EVENT and print the run ids.

    PAYLOAD_JSON may be @FILE, or - for standard input.
    """
    value = as_floats(json_value(payload, "PAYLOAD_JSON", finite=False))

    async def make() -> None:
        async with open_log(store) as log:
            await check_key(log.run_service, key, [f"event:{event}"])
            await print_made(
                await log.emit(event, value, idempotency_key=key), key, as_json=as_json, many=True
            )

    run(make())
