"""Options that several commands share, and how their values are parsed."""

from __future__ import annotations

import inspect
import sys
import typing
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from functools import wraps
from typing import TYPE_CHECKING, Any

import click

from effectlog.cli.output import echo
from effectlog.codec.convert import convert_written
from effectlog.decorators.functions import plain
from effectlog.decorators.task import bound, spec_of
from effectlog.errors import ConfigurationError, DecodingError
from effectlog.inputs import (
    age_in,
    marked_encoding,
    open_file,
    read_duration,
    read_id,
    read_json,
    read_moment,
)
from effectlog.model import RunState
from effectlog.printable import moment as in_utc
from effectlog.printable import shown
from effectlog.store.from_url import check_store_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


# --- Options that several commands share: the store, states, durations and filters --------------------------

STATES = click.Choice([state.value for state in RunState])
_TIMES = "effectlog.times"


@contextmanager
def usage_of(name: str | None) -> Iterator[None]:
    """Convert a ConfigurationError into a usage error for the named option or argument."""
    try:
        yield
    except ConfigurationError as error:
        raise click.BadParameter(str(error), param_hint=name) from None


def duration(text: str, name: str | None) -> timedelta:
    """Parse an option's value as a duration, or raise a usage error."""
    with usage_of(name):
        return read_duration(text)


def time_option(text: str | None, name: str) -> datetime | timedelta | None:
    """Parse an option's value as an absolute time or as an age, or raise a usage error."""
    if text is None:
        return None
    with usage_of(name):
        time, remark = read_moment(text, datetime.now(UTC))
    understood = f"{name} is {in_utc(time)}" + (f" ({remark})" if remark else "")
    click.get_current_context().meta.setdefault(_TIMES, []).append(understood)
    age = age_in(text)
    return time if age is None else age  # Keep ages relative, because "now" advances under --watch.


def print_parsed_times(*, as_json: bool) -> None:
    """Print how ``time_option`` interpreted the time options. Commands that change data print this first."""
    if times := click.get_current_context().meta.get(_TIMES):
        echo("; ".join(times), err=as_json)


def id_value(_ctx: click.Context, _option: click.Parameter, typed: str | None) -> str | None:
    """Normalise a plan id or question id given as an option. These ids contain no dashes."""
    return None if typed is None else read_id(typed).replace("-", "")


class Seconds(click.FloatRange):
    """An option type that accepts a number of seconds or a duration such as ``2m``."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            seconds = float(value)
        except ValueError:
            seconds = duration(value, None).total_seconds()
        return super().convert(seconds, param, ctx)


def store_option(command: Callable[..., Any], *, required: bool = True) -> Callable[..., Any]:
    """Add ``--store`` (or EFFECTLOG_STORE). If the option is not required, the command must validate it."""
    return click.option(
        "--store",
        required=required,
        metavar="URL",
        callback=(lambda _ctx, _option, store: store and checked_store(store)) if required else None,
        help="The store: a path (orders.db), sqlite:///orders.db or postgresql://…",
    )(command)


def checked_store(store: str) -> str:
    """Return the store name. Warn if it looks like a mistake; raise ConfigurationError if it is invalid."""
    if warning := check_store_name(store):
        echo(f"effectlog: warning: {warning}", err=True)
    return store


json_option = click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
watch_option = click.option("--watch", is_flag=True, help="Refresh the output on every change, until Ctrl-C.")
after_option = click.option(
    "--after", metavar="PLACE", help="Start after this position, to get the next page."
)


def limit_option(nouns: str) -> Callable[..., Any]:
    text = f"At most N {nouns}."
    return click.option(
        "--limit", type=click.IntRange(1), default=100, show_default=True, metavar="N", help=text
    )


def module_option(text: str) -> Callable[..., Any]:
    """Add ``--module``, which names a module to import for its effect declarations.

    Module names never come from the store, because write access to it would then allow running code here.
    """
    return click.option("--module", "modules", multiple=True, metavar="MODULE", help=text)


def filter_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the run filter options, and pass them to the command as one ``filters`` dict for ``list_runs``.

    A run must match every filter that is given.
    """

    @wraps(command)
    def with_filters(*args: Any, **options: Any) -> Any:
        filters: Any = {name: options.pop(name) for name in _FILTERS}
        for name in ("since", "until"):
            filters[name] = time_option(filters[name], f"--{name}")
        return command(*args, filters=filters, **options)

    for name, (flag, settings) in reversed(_FILTERS.items()):
        with_filters = click.option(flag, name, **settings)(with_filters)
    return with_filters


_FILTERS: dict[str, tuple[str, dict[str, Any]]] = {
    "state": ("--state", {"type": STATES, "metavar": "S", "help": "Only runs in this state."}),
    "task": ("--task", {"metavar": "T", "help": "Only runs of this task (its stored name)."}),
    "idempotency_key": ("--key", {"metavar": "K", "help": "Only runs with this idempotency key."}),
    "correlation_id": ("--correlation", {"metavar": "ID", "help": "Only runs with this correlation id."}),
    "parent_id": ("--parent", {"metavar": "RUN", "help": "Only child runs of this run."}),
    "error": (
        "--error",
        {
            "metavar": "TYPE",
            "help": "Only runs with an error of this type (dotted path or class name).",
        },
    ),
    "message": (
        "--message",
        {"metavar": "TEXT", "help": "Only runs with this error message, ignoring numbers and ids."},
    ),
    "since": (
        "--since",
        {"metavar": "WHEN", "help": "Only runs created since this time: 2h or 7d ago, or 2026-11-02T14:30Z."},
    ),
    "until": ("--until", {"metavar": "WHEN", "help": "Only runs created before this time (see --since)."}),
}


# --- Parses effect results and task arguments that are given as JSON on the command line --------------------


def json_value(typed: str, name: str, example: str = '"text"', *, finite: bool = True) -> Any:
    """Parse JSON given inline, as ``@FILE``, or as ``-`` (standard input). Bad input raises a usage error.

    Error messages show ``example`` as valid input. ``finite`` refuses NaN and infinity, as results require.
    """
    with usage_of(name):
        if typed != "-" and not typed.startswith("@"):
            advice = f"; quote strings, as in '{example}', or use @FILE if your shell alters quotes"
            return read_json(typed, shown(typed), finite=finite, advice=advice)
        source = "standard input" if typed == "-" else typed[1:]
        if not (sys.stdin if typed == "-" else source):
            raise ConfigurationError("there is nothing to read; name a file, as in @args.json")
        with nullcontext(sys.stdin.buffer) if typed == "-" else open_file(source) as file:
            data = file.read()
        encoding = marked_encoding(data) or "UTF-8"
        try:
            text = data.decode(encoding)
        except UnicodeDecodeError:
            raise ConfigurationError(f"{source} is not valid {encoding}; save it as UTF-8") from None
        return read_json(text, source, finite=finite, advice=f"; quote strings, as in {example}")


def json_arguments(text: str, name: str) -> list[Any] | dict[str, Any]:
    """Parse a task's arguments with ``json_value``, accepting only a JSON array or object."""
    parsed = json_value(text, name, '["text", 5]', finite=False)
    if isinstance(parsed, list | dict):
        return parsed
    raise click.BadParameter(
        f"{text!r} is neither an array (positional) nor an object (keyword arguments); write "
        '\'["text", 5]\' or \'{"order": "text"}\'',
        param_hint=name,
    )


def call_arguments(task: Any, given: list[Any] | dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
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
        return typing.get_type_hints(inspect.unwrap(plain(task.__wrapped__)), include_extras=True)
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
