"""The commands ``enqueue``, ``emit`` and ``send``, which create runs and send them signals."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any, get_type_hints

import click

from effectlog._base.model import RunState, Waiting
from effectlog._base.printable import one_line, shown
from effectlog._core.decorators.functions import plain
from effectlog._core.decorators.task import bound, options_of, spec_of, with_key
from effectlog._core.runs.records import run_summary
from effectlog._core.runs.run import Run
from effectlog._tools.operator.formats import awaited
from effectlog._tools.operator.run_search import check_key, check_signal_key
from effectlog.cli.command import Invocation, command, find_task, warn_of_codec
from effectlog.cli.json_output import dumps
from effectlog.cli.options import json_value
from effectlog.cli.output import echo
from effectlog.cli.run_name import RunName, run_options
from effectlog.codec.convert import as_floats, convert_written
from effectlog.errors import DecodingError, IdempotencyConflict, RunPurged
from effectlog.log import EffectLog


@command
@click.argument("task", metavar="MODULE:TASK")
@click.argument("arguments", metavar="[ARGS_JSON]", default="[]")
@click.option("--key", metavar="K", help="The run's key. Enqueuing the same key again creates no new run.")
def enqueue(cli: Invocation, task: str, arguments: str, key: str | None) -> None:
    """Create a run of a task and print its id.

    ARGS_JSON is an array of positional arguments or an object of keyword arguments. Each JSON value is
    converted to its parameter's annotated type, such as a date, UUID or dataclass. Use @FILE to read the
    arguments from a file, or - for standard input.
    """
    given = _json_arguments(arguments, "ARGS_JSON")
    found = find_task(task)
    args, kwargs = _call_arguments(found, given)
    spec = spec_of(found)

    async def make(log: EffectLog) -> None:
        keyed = with_key(found.with_options(idempotency_key=key), args, kwargs)
        scopes = [f"task:{name}" for name in (spec.name, *spec.aliases)]
        await check_key(log.run_service, options_of(keyed).idempotency_key, scopes)
        await warn_of_codec(log)
        try:
            made = await log.enqueue(keyed, *args, **kwargs)
        except IdempotencyConflict:
            # A stored run may have 19.90 as Decimal("19.9"), and the same command must match it.
            rounded, named = _call_arguments(found, as_floats(given))
            made = await log.enqueue(keyed, *rounded, **named)
        await _print_made([made], options_of(keyed).idempotency_key, as_json=cli.as_json)

    cli.write(make, create=True)


async def _print_made(
    runs: Sequence[Run[Any]], key: str | None, *, as_json: bool, many: bool = False
) -> None:
    if as_json:
        records = [await _record(made) for made in runs]
        echo(dumps(records if many else records[0]))
    else:
        for made in runs:
            echo(made.id)
    if not all(made.created for made in runs):
        echo(f"effectlog: key {shown(key)} already has a run; nothing was added", err=True)


async def _record(run: Run[Any]) -> object:
    try:
        return await run.record()
    except RunPurged as gone:
        known = {name: getattr(gone, name) for name in ("task", "state", "idempotency_key")}
        return {"id": run.id, **known, "purged": True}


@command
@click.argument("event")
@click.argument("payload", metavar="PAYLOAD_JSON")
@click.option("--key", metavar="K", help="The runs' key. Emitting the same key again creates no new runs.")
def emit(cli: Invocation, event: str, payload: str, key: str | None) -> None:
    """Create one run for each task subscribed to EVENT and print the run ids.

    PAYLOAD_JSON may be @FILE, or - for standard input.
    """
    value = as_floats(json_value(payload, "PAYLOAD_JSON", finite=False))

    async def make(log: EffectLog) -> None:
        await check_key(log.run_service, key, [f"event:{event}"])
        await warn_of_codec(log)
        made = await log.emit(event, value, idempotency_key=key)
        await _print_made(made, key, as_json=cli.as_json, many=True)

    cli.write(make)


@command
@click.argument("run_id", metavar="RUN")
@run_options
@click.argument("key", metavar="KEY")
@click.argument("value", metavar="JSON")
@click.option("--by", required=True, metavar="WHO", help="Your name; stored with the value.")
@click.option("--evidence", metavar="TEXT", help="Evidence for the value; stored with it.")
def send(cli: Invocation, run: RunName, key: str, value: str, by: str, evidence: str | None) -> None:
    """Send the signal KEY to a run. A run waiting for the signal resumes; an early signal is kept for later.

    Sending the same value again is accepted. A different value is refused, unless the run failed because it
    could not use the first value. JSON may be @FILE, or - for standard input.
    """
    sent = json_value(value, "JSON")

    async def deliver(log: EffectLog) -> tuple[str, RunState, Waiting | None]:
        whole = await run.id(log.run_service)
        if run.key is not None and key in (whole, whole[-8:]):
            raise click.UsageError("--key names the run, not the signal; give either RUN or --key")
        await check_signal_key(log.run_service, whole, key)
        await warn_of_codec(log, whole)
        state = await log.send(whole, key, sent, by=by, evidence=evidence)
        return whole, state, run_summary(await log.run_service.summary(whole)).waiting

    whole, state, waiting = cli.write(deliver)
    if cli.as_json:
        echo(dumps({"run": whole, "signal": key, "state": state}))
    elif state is RunState.WAITING and waiting is not None:
        # Show the run's current wait, so that a mistyped key does not go unnoticed.
        echo(f"{one_line(key)}: stored, but not awaited yet; run {whole} waits for {awaited(waiting)}")
    else:
        echo(f"{one_line(key)}: sent; run {whole} is {state}")
    cli.advise(whole)


# --- A task's arguments -------------------------------------------------------------------------------------


def _json_arguments(text: str, name: str) -> list[Any] | dict[str, Any]:
    parsed = json_value(text, name, '["text", 5]', finite=False)
    if isinstance(parsed, list | dict):
        return parsed
    raise click.BadParameter(
        f"{text!r} is neither an array (positional) nor an object (keyword arguments); write "
        '\'["text", 5]\' or \'{"order": "text"}\'',
        param_hint=name,
    )


def _call_arguments(task: Any, given: list[Any] | dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the task's args and kwargs, with each JSON value converted to its parameter's annotated type.

    Raises TypeError if the arguments don't match the signature. Raises DecodingError, naming the parameter,
    if a value can't be converted.
    """
    spec = spec_of(task)
    values = bound(spec, tuple(given), {}) if isinstance(given, list) else bound(spec, (), given)
    hints = _annotations(task)
    parameters = spec.signature.parameters
    for name, value in values.items():
        values[name] = _converted(spec.name, parameters[name], value, hints.get(name, Any))
    call = inspect.BoundArguments(spec.signature, values)
    return call.args, call.kwargs


def _annotations(task: Any) -> dict[str, Any]:
    try:
        return get_type_hints(inspect.unwrap(plain(task.__wrapped__)), include_extras=True)
    except Exception:  # If an annotation can't be resolved, treat the task as unannotated.
        return {}


def _converted(task: str, parameter: inspect.Parameter, value: Any, declared: Any) -> Any:
    try:
        if parameter.kind is inspect.Parameter.VAR_POSITIONAL:
            return tuple(convert_written(item, declared) for item in value)
        if parameter.kind is inspect.Parameter.VAR_KEYWORD:
            return {name: convert_written(item, declared) for name, item in value.items()}
        return convert_written(value, declared)
    except DecodingError as error:
        raise DecodingError(
            f"argument {parameter.name!r} of task {task}: {error}",
            path=parameter.name,
            type_name=error.type_name,
        ) from error
