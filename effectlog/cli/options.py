"""Options that several commands share: the store, states, durations and filters."""

from __future__ import annotations

from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import wraps
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from effectlog.cli.output import echo
from effectlog.errors import ConfigurationError
from effectlog.inputs.text import read_id
from effectlog.inputs.times import age_in, read_duration, read_moment
from effectlog.model import RunState
from effectlog.printable import moment as in_utc
from effectlog.printable import shell_word
from effectlog.store.postgres_url import parse_url
from effectlog.store.store_from_url import check_store_name, sqlite_path

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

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


def moment(text: str, name: str) -> datetime | timedelta:
    """Parse an option's value as an absolute time or as an age, or raise a usage error."""
    with usage_of(name):
        time, remark = read_moment(text, datetime.now(UTC))
    understood = f"{name} is {in_utc(time)}" + (f" ({remark})" if remark else "")
    click.get_current_context().meta.setdefault(_TIMES, []).append(understood)
    age = age_in(text)
    return time if age is None else age  # Keep ages relative, because "now" advances under --watch.


def print_parsed_times(*, as_json: bool) -> None:
    """Print how ``moment`` interpreted the time options. Commands that change data print this first."""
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


def json_option(command: Callable[..., Any]) -> Callable[..., Any]:
    return click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")(command)


def module_option(text: str) -> Callable[..., Any]:
    """Add ``--module``, which names a module to import for its effect declarations.

    Module names never come from the store, because write access to it would then allow running code here.
    """
    return click.option("--module", "modules", multiple=True, metavar="MODULE", help=text)


def pasteable_modules(modules: Iterable[str]) -> str:
    """Return the ``--module`` options to append to a suggested command."""
    return "".join(f" --module {shell_word(module)}" for module in modules)


def destination_option(command: Callable[..., Any]) -> Callable[..., Any]:
    text = "Only doubts of this contract, such as bank/v1/live. A prefix also matches."
    return click.option("--destination", metavar="D", help=text)(command)


def requested_before_option(command: Callable[..., Any]) -> Callable[..., Any]:
    text = "Only effects requested before this time: 2h ago, or 2026-11-02T14:30Z."
    return click.option("--before", metavar="WHEN", help=text)(command)


def filter_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the run filter options, and pass them to the command as one ``filters`` dict for ``list_runs``.

    A run must match every filter that is given.
    """

    @wraps(command)
    def with_filters(*args: Any, **options: Any) -> Any:
        filters: Any = {name: options.pop(name) for name in _FILTERS}
        for name in ("since", "until"):
            filters[name] = None if filters[name] is None else moment(filters[name], f"--{name}")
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


def pasteable_store(ctx: click.Context, store: str) -> str:
    """Return the ``--store`` option for a suggested command, or "" if the environment sets the store."""
    if ctx.get_parameter_source("store") is not ParameterSource.COMMANDLINE:
        return ""
    # Omit a URL with a password, to keep the password off the screen and out of the shell history.
    secret = sqlite_path(store) is None and parse_url(store).secrets
    return "" if secret else f" --store {shell_word(store)}"
