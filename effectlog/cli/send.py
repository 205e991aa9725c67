"""The ``send`` command, which sends a signal to a run."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from effectlog.cli.arguments import json_value
from effectlog.cli.open_store import open_log, run
from effectlog.cli.options import json_option, store_option
from effectlog.cli.output import echo
from effectlog.model import RunState
from effectlog.printable import awaited, one_line
from effectlog.runs.json_output import dumps
from effectlog.runs.named import check_signal_key, run_id_of
from effectlog.runs.records import run_summary

if TYPE_CHECKING:
    from effectlog.model import Waiting


@click.command()
@click.argument("run_id", metavar="RUN")
@click.argument("key", metavar="KEY")
@click.argument("value", metavar="JSON")
@click.option("--by", required=True, metavar="WHO", help="Your name; stored with the value.")
@click.option("--evidence", metavar="TEXT", help="Evidence for the value; stored with it.")
@json_option
@store_option
def send(run_id: str, key: str, value: str, by: str, evidence: str | None, as_json: bool, store: str) -> None:
    """Send the signal KEY to a run. A run waiting for the signal resumes; an early signal is kept for later.

    Sending the same value again is accepted. A different value is refused, unless the run failed because it
    could not use the first value. JSON may be @FILE, or - for standard input.
    """
    sent = json_value(value, "JSON")

    async def deliver() -> tuple[str, RunState, Waiting | None]:
        async with open_log(store) as log:
            whole = await run_id_of(log.run_service, run_id)
            await check_signal_key(log.run_service, whole, key)
            state = await log.send(whole, key, sent, by=by, evidence=evidence)
            return whole, state, run_summary(await log.run_service.summary(whole)).waiting

    whole, state, waiting = run(deliver())
    if as_json:
        echo(dumps({"run": whole, "signal": key, "state": state}))
        return
    if state is RunState.WAITING and waiting is not None:
        # Show the run's current wait, so that a mistyped key does not go unnoticed.
        echo(f"{one_line(key)}: stored, but not awaited yet; run {whole} waits for {awaited(waiting)}")
    else:
        then = f"; 'effectlog retry {whole}' resumes it" if state is RunState.FAILED else ""
        echo(f"{one_line(key)}: sent; run {whole} is {state}{then}")
