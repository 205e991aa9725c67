"""What the commands' options mean: the store, states, durations, filters."""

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
    """Turn a reader's refusal into a usage error of this option or argument."""
    try:
        yield
    except ConfigurationError as error:
        raise click.BadParameter(str(error), param_hint=name) from None


def duration(text: str, name: str | None) -> timedelta:
    """The duration that an option names; else a usage error."""
    with usage_of(name):
        return read_duration(text)


def moment(text: str, name: str) -> datetime | timedelta:
    """The time that an option names, or its duration before now; else a usage error."""
    with usage_of(name):
        time, remark = read_moment(text, datetime.now(UTC))
    understood = f"{name} is {in_utc(time)}" + (f" ({remark})" if remark else "")
    click.get_current_context().meta.setdefault(_TIMES, []).append(understood)
    age = age_in(text)
    return time if age is None else age  # With --watch, "now" moves on.


def say_times(*, as_json: bool) -> None:
    """Say how ``moment`` read this command's times; the first line of a command that changes something."""
    if times := click.get_current_context().meta.get(_TIMES):
        echo("; ".join(times), err=as_json)


def id_value(_ctx: click.Context, _option: click.Parameter, typed: str | None) -> str | None:
    """The callback of an option that takes the id of a plan or a question, which has no dashes."""
    return None if typed is None else read_id(typed).replace("-", "")


class Seconds(click.FloatRange):
    """A number of seconds, or a duration."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            seconds = float(value)
        except ValueError:
            seconds = duration(value, None).total_seconds()
        return super().convert(seconds, param, ctx)


def store_option(command: Callable[..., Any], *, required: bool = True) -> Callable[..., Any]:
    """``--store``, or the environment's EFFECTLOG_STORE. Unless required, the command checks the name."""
    return click.option(
        "--store",
        required=required,
        metavar="URL",
        callback=(lambda _ctx, _option, store: store and checked_store(store)) if required else None,
        help="The store: a path (orders.db), sqlite:///orders.db or postgresql://…",
    )(command)


def checked_store(store: str) -> str:
    """Return the store's name, after a warning if it looks like an accident. Raises ConfigurationError."""
    if warning := check_store_name(store):
        echo(f"effectlog: warning: {warning}", err=True)
    return store


def json_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """``--json``: for programs, instead of text for people."""
    return click.option("--json", "as_json", is_flag=True, help="Print it as JSON, for programs.")(command)


def module_option(text: str) -> Callable[..., Any]:
    """``--module``: imports what declares the effects. Never a module that a row names.

    Whoever can write a row would choose what runs here.
    """
    return click.option("--module", "modules", multiple=True, metavar="MODULE", help=text)


def pasteable_modules(modules: Iterable[str]) -> str:
    """The ``--module`` options that a suggested command needs."""
    return "".join(f" --module {shell_word(module)}" for module in modules)


def destination_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """``--destination``: only the doubts of one contract."""
    text = "Only of this contract: bank/v1/live, or the beginning of it."
    return click.option("--destination", metavar="D", help=text)(command)


def requested_before_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """``--before``: only the doubts whose requests are older."""
    text = "Only those requested before then: 2h ago, or 2026-11-02T14:30Z."
    return click.option("--before", metavar="WHEN", help=text)(command)


def filter_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """What chooses runs, as one parameter ``filters`` for what ``list_runs`` takes.

    Runs meet all that is given.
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
    "parent_id": ("--parent", {"metavar": "RUN", "help": "Only runs that this run made."}),
    "error": (
        "--error",
        {
            "metavar": "TYPE",
            "help": "Only runs with an error of this type: its whole path, or its bare name.",
        },
    ),
    "message": (
        "--message",
        {"metavar": "TEXT", "help": "Only runs whose error says this, but for numbers and ids."},
    ),
    "since": (
        "--since",
        {"metavar": "WHEN", "help": "Only runs made since then: 2h or 7d ago, or 2026-11-02T14:30Z."},
    ),
    "until": ("--until", {"metavar": "WHEN", "help": "Only runs made before then; as --since."}),
}


def pasteable_store(ctx: click.Context, store: str) -> str:
    """The ``--store`` that a suggested command needs; nothing where the environment names the store."""
    if ctx.get_parameter_source("store") is not ParameterSource.COMMANDLINE:
        return ""
    # A password belongs neither on a screen nor in a shell's history.
    secret = sqlite_path(store) is None and parse_url(store).secrets
    return "" if secret else f" --store {shell_word(store)}"
