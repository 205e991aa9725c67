"""Where the stores of a measurement are, and the least that one read costs there."""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiosqlite

_COLUMNS = "state, result, error_type, error_message, error_traceback"


@dataclass(frozen=True, slots=True)
class Place:
    """Where a store is: a folder for SQLite, or a server's URL."""

    folder: Path
    server: str | None = None

    @property
    def name(self) -> str:
        return "PostgreSQL" if self.server else "SQLite"

    async def url(self) -> str:
        """A new store's address."""
        name = f"store_{uuid.uuid4().hex[:8]}"
        if self.server is None:
            return str(self.folder / f"{name}.db")
        async with _connection(self.server) as connection:
            await connection.execute(f"CREATE DATABASE {name}")
        return urlsplit(self.server)._replace(path=f"/{name}").geturl()

    async def drop(self, url: str) -> None:
        """Removes a store from the server, which would otherwise vacuum it during a later measurement."""
        if self.server is not None:
            async with _connection(self.server) as connection:
                await connection.execute(f"DROP DATABASE {urlsplit(url).path[1:]} WITH (FORCE)")

    @contextlib.asynccontextmanager
    async def bare_read(self, url: str) -> AsyncIterator[Callable[[str], Awaitable[Any]]]:
        """Reads one run of the store at ``url`` through the driver and nothing else."""
        if self.server is None:
            query = f"SELECT {_COLUMNS} FROM effectlog_runs WHERE id = ?"
            async with aiosqlite.connect(url, isolation_level=None) as reader:
                yield lambda run_id: reader.execute_fetchall(query, (run_id,))
        else:
            query = f"SELECT {_COLUMNS} FROM effectlog.runs WHERE id = $1"
            async with _connection(url) as connection:
                yield lambda run_id: connection.fetch(query, run_id)


@contextlib.asynccontextmanager
async def _connection(url: str) -> AsyncIterator[Any]:
    import asyncpg  # noqa: PLC0415 - an extra

    connection = await asyncpg.connect(url)
    try:
        yield connection
    finally:
        await connection.close()
