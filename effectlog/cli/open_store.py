"""Opens the store for a command; read-only commands never create a store."""

from __future__ import annotations

import asyncio
import os
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from effectlog.errors import ConfigurationError, StoreRefused
from effectlog.inputs.text import stray_character
from effectlog.log import EffectLog
from effectlog.store.protocol import OpensForReading
from effectlog.store.store_from_url import resolve_store, sqlite_path
from effectlog.user_warnings import warn

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Coroutine

T = TypeVar("T")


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
