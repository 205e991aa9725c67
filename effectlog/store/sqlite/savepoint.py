"""Provides a context manager for SQLite savepoints."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Iterator


@contextlib.contextmanager
def savepoint(connection: sqlite3.Connection) -> Iterator[Callable[[], None]]:
    """Roll back the block's writes if it raises. Yield a function that rolls them back explicitly.

    The rollback is skipped if SQLite has aborted the whole transaction, for example on a full disk.
    """

    def undo() -> None:
        if connection.in_transaction:
            connection.execute("ROLLBACK TO effectlog")

    connection.execute("SAVEPOINT effectlog")
    try:
        yield undo
    except BaseException:
        undo()
        raise
    finally:
        if connection.in_transaction:
            connection.execute("RELEASE effectlog")
