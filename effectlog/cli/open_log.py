"""Opens the log that a command works on, and imports the user's modules."""

from __future__ import annotations

import asyncio
import importlib
import os
import sys
import traceback
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from effectlog.cli.output import echo, is_terminal, redraw
from effectlog.decorators.registry import registered
from effectlog.decorators.task import spec_of
from effectlog.engine.store_outage import is_unavailable
from effectlog.errors import ConfigurationError, StoreError, StoreRefused
from effectlog.inputs import stray_character
from effectlog.log import EffectLog
from effectlog.store.from_url import resolve_store, sqlite_path
from effectlog.store.protocol import OpensForReading
from effectlog.user_warnings import warn

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine

T = TypeVar("T")

# --- Imports the user's modules, searching the current directory too, and finds their tasks -----------------


def load(module: str) -> Any:
    """Import a module. If the import fails, raise ConfigurationError with the failing file and line."""
    if module.endswith(".py") or "/" in module:
        name = module.removeprefix("./").removesuffix(".py").replace("/", ".")
        raise ConfigurationError(f"{module} is a file; give the module's name, as in {name}")
    if ":" in module:
        name = module.partition(":")[0]
        raise ConfigurationError(
            f"{module} names a part of a module; give the module alone, as in {name}, to load all its tasks"
        )
    here = str(Path.cwd())
    if here not in sys.path:
        sys.path.insert(0, here)
    try:
        return importlib.import_module(module)
    except (Exception, SystemExit) as error:
        raise ConfigurationError(f"module {module} can't be imported: {_reason(error)}") from error


def _reason(error: BaseException) -> str:
    reason = f"{type(error).__name__}: {error}"
    frames = [
        frame for frame in traceback.extract_tb(error.__traceback__) if "importlib" not in frame.filename
    ]
    last = frames[-1] if frames else None
    if last is None or last.filename == __file__:
        return reason
    return f"{reason} ({last.filename}, line {last.lineno})"


def find_task(address: str) -> Any:
    """Return the task named by ``MODULE:TASK``. TASK is a name in the module, or ``Class.method``.

    If there is no such task, raises ConfigurationError listing the module's tasks.
    """
    module_name, colon, path = address.partition(":")
    if not (module_name and colon and path):
        raise ConfigurationError(f"task {address!r}: write MODULE:TASK, as in shop:fulfil")
    module = load(module_name)
    found: Any = module
    for part in path.split("."):
        found = getattr(found, part, None)
    if found is None:
        raise ConfigurationError(f"module {module_name} has no task {path!r}; it has {_tasks_of(module)}")
    spec_of(found)
    return found


def _tasks_of(module: Any) -> str:
    known = {id(spec) for spec in registered().values()}
    names = [name for name, value in vars(module).items() if id(getattr(value, "spec", None)) in known]
    return ", ".join(sorted(names)) or "none"


# --- Opens the store for a command; read-only commands never create a store ---------------------------------


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    return asyncio.run(coroutine)


def log_on(store: str, *, create: bool = False, **options: Any) -> EffectLog:
    """Return an unopened EffectLog for the store. A missing file is an error unless ``create`` is set."""
    check(store, create=create)
    # The secret has no command-line option, because every user of the machine can see command lines.
    secret = os.environ.get("EFFECTLOG_FINGERPRINT_SECRET", "")
    if stray := stray_character(secret):
        warn(f"EFFECTLOG_FINGERPRINT_SECRET {stray}, which is kept: all processes need the identical secret")
    options.setdefault("fingerprint_secret", secret or None)
    return EffectLog(store, **options)


@asynccontextmanager
async def open_log(store: str, *, create: bool = False, **options: Any) -> AsyncIterator[EffectLog]:
    async with log_on(store, create=create, **options) as log:
        yield log


@asynccontextmanager
async def open_to_read(store: str) -> AsyncIterator[EffectLog]:
    """Open an EffectLog for a read-only command, which needs only read permission on the store.

    A store that is opened read-only skips the startup safety check, which only writers need.
    """
    check(store, create=False)
    opened = resolve_store(store)
    if isinstance(opened, OpensForReading):
        opened.for_reading()
    async with EffectLog(opened, check_store=not isinstance(opened, OpensForReading)) as log:
        yield log


def check(store: str, *, create: bool) -> None:
    """Raise if the store is in memory, or if its file is missing and ``create`` is false."""
    path = sqlite_path(store)
    if path == ":memory:":
        raise ConfigurationError(
            "an in-memory store is gone when the command exits; give a file or a database"
        )
    if path is not None and not create and not Path(path).exists():
        raise StoreRefused(
            f"there is no store at {Path(path).absolute()}; to create it, start a worker, enqueue a run or "
            "use 'effectlog migrate'"
        )


# --- Implements ``--watch``, which refreshes a command's output when the stored data changes ----------------

INTERVAL = 1.0
"""Seconds between polls of the store."""


@dataclass(frozen=True, slots=True)
class View:
    """The output that one poll of the store produces."""

    text: str
    found: object = None
    """The data behind the text. Used to detect changes, because the text also changes as time passes."""
    remark: str = ""
    """A hint for the user, printed on standard error."""
    over: bool = False
    """Whether the data is final, so that watching can stop."""


def watch_option(command: Callable[..., Any]) -> Callable[..., Any]:
    return click.option("--watch", is_flag=True, help="Refresh the output on every change, until Ctrl-C.")(
        command
    )


def show_view(store: str, look: Callable[[EffectLog], Awaitable[View]], *, watch: bool) -> None:
    """Print the view that ``look`` returns. With ``watch``, repeat until the view is final or Ctrl-C."""

    async def show() -> None:
        async with open_to_read(store) as log:
            view = await look(log)
            if watch:
                await _keep_showing(log, look, view)
                return
        echo(view.text)
        if view.remark:
            echo(view.remark, err=True)

    if not watch:
        run(show())
        return
    with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to stop watching.
        run(show())


async def _keep_showing(log: EffectLog, look: Callable[[EffectLog], Awaitable[View]], view: View) -> None:
    shown: object = ...
    while True:
        if is_terminal():
            redraw(view.text)
        elif view.found != shown:
            echo(view.text)
        shown = view.found
        if view.over:
            return
        await asyncio.sleep(INTERVAL)
        try:
            view = await look(log)
        except StoreError as error:
            if not is_unavailable(error):
                raise
            view = View(f"the store can't be read for now: {error}", str(error))
