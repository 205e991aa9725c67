"""The commands ``enqueue``, ``emit`` and ``send``, which create runs and send them signals."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from effectlog.cli.command import Invocation, command, find_task
from effectlog.cli.options import (
    call_arguments,
    json_arguments,
    json_value,
)
from effectlog.cli.output import echo
from effectlog.codec.convert import as_floats
from effectlog.decorators.task import spec_of
from effectlog.errors import IdempotencyConflict
from effectlog.model import RunState
from effectlog.printable import awaited, one_line, shown
from effectlog.runs.find import check_key, check_signal_key, run_id_of
from effectlog.runs.records import dumps, run_summary

if TYPE_CHECKING:
    from collections.abc import Sequence

    from effectlog.log import EffectLog
    from effectlog.model import Waiting
    from effectlog.runs.run import Run


# --- The ``enqueue`` command, which creates a run of a task -------------------------------------------------


@command
@click.argument("task", metavar="MODULE:TASK")
@click.argument("arguments", metavar="[ARGS_JSON]", default="[]")
@click.option("--key", metavar="K", help="Idempotency key. Enqueuing the same key again creates no new run.")
def enqueue(cli: Invocation, task: str, arguments: str, key: str | None) -> None:
    """Create a run of a task and print its id.

    ARGS_JSON is an array of positional arguments or an object of keyword arguments. Each JSON value is
    converted to its parameter's annotated type, such as a date, UUID or dataclass. Use @FILE to read the
    arguments from a file, or - for standard input.
    """
    given = json_arguments(arguments, "ARGS_JSON")
    found = find_task(task)
    args, kwargs = call_arguments(found, given)
    spec = spec_of(found)

    async def make(log: EffectLog) -> None:
        await check_key(log.run_service, key, [f"task:{name}" for name in (spec.name, *spec.aliases)])
        keyed = found.with_options(idempotency_key=key)
        try:
            made = await log.enqueue(keyed, *args, **kwargs)
        except IdempotencyConflict:
            # Older builds parsed 19.90 as Decimal("19.9"). The same command must still match their runs.
            rounded, named = call_arguments(found, as_floats(given))
            made = await log.enqueue(keyed, *rounded, **named)
        await print_made([made], key, as_json=cli.as_json)

    cli.write(make, create=True)


async def print_made(runs: Sequence[Run[Any]], key: str | None, *, as_json: bool, many: bool = False) -> None:
    if as_json:
        records = [await made.record() for made in runs]
        echo(dumps(records if many else records[0]))
    else:
        for made in runs:
            echo(made.id)
    if not all(made.created for made in runs):
        echo(f"effectlog: key {shown(key)} already has a run; nothing was added", err=True)


# --- The ``emit`` command, which creates a run for each task that subscribes to an event --------------------


@command
@click.argument("event")
@click.argument("payload", metavar="PAYLOAD_JSON")
@click.option("--key", metavar="K", help="Idempotency key. Emitting the same key again creates no new runs.")
def emit(cli: Invocation, event: str, payload: str, key: str | None) -> None:
    """Create one run for each task subscribed to EVENT and print the run ids.

    PAYLOAD_JSON may be @FILE, or - for standard input.
    """
    value = as_floats(json_value(payload, "PAYLOAD_JSON", finite=False))

    async def make(log: EffectLog) -> None:
        await check_key(log.run_service, key, [f"event:{event}"])
        made = await log.emit(event, value, idempotency_key=key)
        await print_made(made, key, as_json=cli.as_json, many=True)

    cli.write(make)


# --- The ``send`` command, which sends a signal to a run ----------------------------------------------------


@command
@click.argument("run_id", metavar="RUN")
@click.argument("key", metavar="KEY")
@click.argument("value", metavar="JSON")
@click.option("--by", required=True, metavar="WHO", help="Your name; stored with the value.")
@click.option("--evidence", metavar="TEXT", help="Evidence for the value; stored with it.")
def send(cli: Invocation, run_id: str, key: str, value: str, by: str, evidence: str | None) -> None:
    """Send the signal KEY to a run. A run waiting for the signal resumes; an early signal is kept for later.

    Sending the same value again is accepted. A different value is refused, unless the run failed because it
    could not use the first value. JSON may be @FILE, or - for standard input.
    """
    sent = json_value(value, "JSON")

    async def deliver(log: EffectLog) -> tuple[str, RunState, Waiting | None]:
        whole = await run_id_of(log.run_service, run_id)
        await check_signal_key(log.run_service, whole, key)
        state = await log.send(whole, key, sent, by=by, evidence=evidence)
        return whole, state, run_summary(await log.run_service.summary(whole)).waiting

    whole, state, waiting = cli.write(deliver)
    if cli.as_json:
        echo(dumps({"run": whole, "signal": key, "state": state}))
    elif state is RunState.WAITING and waiting is not None:
        # Show the run's current wait, so that a mistyped key does not go unnoticed.
        echo(f"{one_line(key)}: stored, but not awaited yet; run {whole} waits for {awaited(waiting)}")
    else:
        then = f"; 'effectlog retry {whole}' resumes it" if state is RunState.FAILED else ""
        echo(f"{one_line(key)}: sent; run {whole} is {state}{then}")
