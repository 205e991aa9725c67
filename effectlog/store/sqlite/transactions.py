"""Applies commands in a caller's SQLite transaction, and opens transactions for effects.

On the caller's connection, the store never commits, and rolls back only to its own savepoint. The commands
are stored if and only if the caller's transaction commits.
"""

from __future__ import annotations

import contextlib
import sqlite3
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from effectlog.errors import ConfigurationError, StoreError, StoreTrouble
from effectlog.store.caller_transactions import is_stale, no_transaction
from effectlog.store.sqlite.apply import perform
from effectlog.store.sqlite.errors import translated
from effectlog.store.sqlite.running_runs import RunningRuns
from effectlog.store.sqlite.savepoint import savepoint

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from effectlog.clock import Clock
    from effectlog.store import commands as c

T = TypeVar("T")


def apply(
    connection: sqlite3.Connection, path: str, clock: Clock, commands: Sequence[c.Command]
) -> list[c.Outcome]:
    """Apply the commands in the open transaction. Undo all of them if any outcome is refused or late."""
    factories = connection.row_factory, connection.text_factory
    connection.row_factory, connection.text_factory = None, str
    try:
        _check(connection, path)
        with savepoint(connection) as undo:
            outcomes = perform(connection, clock, RunningRuns(), commands)
            if any(map(is_stale, outcomes)):
                undo()
            return outcomes
    finally:
        connection.row_factory, connection.text_factory = factories


def _check(connection: sqlite3.Connection, path: str) -> None:
    file = next(row[2] for row in connection.execute("PRAGMA database_list") if row[1] == "main")
    if not file or path == ":memory:" or not Path(file).samefile(path):
        raise ConfigurationError(
            f"the connection is to {file or ':memory:'} and the store is {path}; to commit your writes "
            "together with effectlog's, use a connection to the store's own file"
        )
    if connection.in_transaction:
        return
    if connection.isolation_level is None or getattr(connection, "autocommit", -1) is True:
        raise no_transaction()
    # The driver would begin a transaction at the first write anyway, and a write follows.
    connection.execute("BEGIN IMMEDIATE")


async def on_its_thread(connection: Any, function: Callable[..., T], *args: Any) -> T:
    """Call ``function`` on an aiosqlite connection's thread, passing the underlying sqlite3 connection.

    aiosqlite has no public way to run a function, but it calls a cursor's row factory on its thread. The
    factory runs after the last row was read, so no statement is still open at that point.
    """
    cursor = await connection.execute("SELECT 1")
    cursor.row_factory = lambda used, _: function(used.connection, *args)
    result: T = await cursor.fetchone()
    return result


class OpenTransaction:
    """A transaction for an effect's own writes, rolled back unless ``commit`` is called."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self.connection = connection

    @property
    def is_open(self) -> bool:
        return self.connection.in_transaction

    def commit(self) -> None:
        """Commit. Raise StoreError (``OUTCOME_UNKNOWN``) if the write may or may not have reached disk."""
        self.connection.set_authorizer(None)
        try:
            self.connection.execute("COMMIT")
        except sqlite3.IntegrityError:
            raise  # A deferred constraint failed, so nothing was committed.
        except sqlite3.Error as error:
            raise StoreError(
                f"the commit of an effect's transaction failed: {error}",
                transient=True,
                reason=StoreTrouble.OUTCOME_UNKNOWN,
            ) from error


@contextlib.contextmanager
def transaction(connect: Callable[[], sqlite3.Connection]) -> Iterator[OpenTransaction]:
    """Open a new connection with the store's durability settings, and take the file's write lock."""
    connection = connect()
    try:
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute("PRAGMA fullfsync = ON")
        connection.execute("PRAGMA foreign_keys = ON")
        # Lock now: a transaction that starts by reading can't write after another connection has written.
        connection.execute("BEGIN IMMEDIATE")
        connection.set_authorizer(_keep_open)
        yield OpenTransaction(connection)
    finally:
        connection.close()  # Closing rolls back any uncommitted writes.


@contextlib.contextmanager
def explained(name: str) -> Iterator[None]:
    """Translate two kinds of SQLite error raised by an effect function's statements.

    An unwritable file raises the same StoreError as for the store's own writes. A statement denied by
    ``_keep_open`` raises ConfigurationError with advice, because SQLite says only "not authorized".
    """
    try:
        yield
    except sqlite3.DatabaseError as error:
        trouble = translated(error, name)
        if trouble.reason is StoreTrouble.TAKES_NO_WRITES:
            raise trouble from error
        if getattr(error, "sqlite_errorcode", 0) != sqlite3.SQLITE_AUTH:
            raise
        raise ConfigurationError(
            "a transactional effect can't commit, roll back or begin by itself: its writes are committed "
            "with its journal record when the function returns, and rolled back when it raises; remove "
            "that call"
        ) from error


def _keep_open(action: int, *_: Any) -> int:
    """Deny transaction control except savepoints, so that an effect commits only with its record."""
    return sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_TRANSACTION else sqlite3.SQLITE_OK
