"""Provides a SQLite file or a PostgreSQL schema for each round of a crash matrix."""

from __future__ import annotations

import asyncio
import uuid
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from effectlog.errors import ConfigurationError
from effectlog.store.sqlite.store import SqliteStore
from effectlog.store.sqlite.throw_away import let_time_pass
from effectlog.store.store_from_url import resolve_store, sqlite_path

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from effectlog.store.protocol import Store


class Place(Protocol):
    """The picklable location of one round's store, which several owners open in turn."""

    @property
    def address(self) -> str:
        """The path or URL that is passed to ``setup``."""
        ...

    def store(self) -> Any:
        """Return a new store object for the next owner."""
        ...

    async def presume_dead(self, store: Any) -> None:
        """Make a paused owner look dead to other owners. Runs on the paused owner's engine loop."""
        ...

    async def let_time_pass(self, seconds: float) -> None:
        """Shift stored times so that every owner sees ``seconds`` as having passed."""
        ...

    async def remove(self) -> None:
        """Delete the round's data."""
        ...


@dataclass(frozen=True, slots=True)
class File:
    """One round's SQLite file, in the crash matrix's temporary directory."""

    address: str

    def store(self) -> Store:
        return SqliteStore(self.address)

    async def presume_dead(self, store: Any) -> None:
        store.liveness.abandon()

    async def let_time_pass(self, seconds: float) -> None:
        await asyncio.to_thread(let_time_pass, self.address, seconds)

    async def remove(self) -> None:
        """Do nothing: the whole directory is deleted when the crash matrix ends."""


def places(folder: Path, store: str | None) -> Callable[[], Place]:
    """Return a factory that creates a new store location for each round.

    Raises ConfigurationError unless ``store`` is None or the URL of a PostgreSQL database.
    """
    if store is None:
        return lambda: File(str(folder / f"{uuid.uuid4().hex}.db"))
    if sqlite_path(store) is not None:
        raise ConfigurationError(
            "crash_matrix(store=) must be the URL of a PostgreSQL test database; omit it for SQLite, where "
            "each round has a new file whose path is passed to setup="
        )
    resolve_store(store)  # Raises if the PostgreSQL extra is not installed.
    from effectlog.testing.crash_schemas import Schema  # noqa: PLC0415 - which needs it

    return lambda: Schema(store, f"matrix_{uuid.uuid4().hex}")
