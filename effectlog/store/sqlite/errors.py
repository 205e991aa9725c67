"""Translates SQLite errors into ``StoreError`` messages that say what to do next."""

from __future__ import annotations

import sqlite3

from effectlog.errors import StoreClosed, StoreError, StoreTrouble

UNSTORABLE = (sqlite3.IntegrityError, OverflowError)
"""The errors raised when a value violates a table constraint or doesn't fit in a 64-bit integer."""


def translated(error: Exception, name: str) -> StoreError:
    """Convert a driver error to a StoreError, which is ``transient`` if a retry may succeed."""
    text, reason = str(error), None
    if not hasattr(error, "sqlite_errorcode") and "closed" in text.lower():
        return StoreClosed(f"{name} is closed; open the log again")
    match getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF:
        case sqlite3.SQLITE_BUSY | sqlite3.SQLITE_LOCKED:
            return StoreError(
                f"store locked by another connection, in this or another process: {name}. effectlog retries "
                "while its leases last; find the open write transaction on the file. If it belongs to the "
                "calling code, commit first, or use log.within(connection)",
                transient=True,
            )
        case sqlite3.SQLITE_FULL:
            advice, reason = "the disk is full; free space on it", StoreTrouble.TAKES_NO_WRITES
        case sqlite3.SQLITE_READONLY:
            advice, reason = (
                "it is read-only; make the file and its folder writable",
                StoreTrouble.TAKES_NO_WRITES,
            )
        case sqlite3.SQLITE_IOERR | sqlite3.SQLITE_CANTOPEN | sqlite3.SQLITE_NOMEM:
            advice, reason = (
                f"SQLite could not read or write it ({_named(error)}); {_IN_THE_WAY}",
                StoreTrouble.TAKES_NO_WRITES,
            )
        case sqlite3.SQLITE_NOTADB | sqlite3.SQLITE_CORRUPT:
            advice = (
                f"it is damaged or not a database ({text}); restore it from a backup, or choose another path"
            )
        case _:
            advice = text
    return StoreError(f"{name}: {advice}", transient=False, reason=reason)


_IN_THE_WAY = (
    "check for a full disk or quota, a process limit (RLIMIT_FSIZE, open files), missing permissions, and "
    "disk errors in the system log"
)


def _named(error: Exception) -> str:
    """Format the error with SQLite's error code name, which identifies the operation that failed."""
    return f"{error}, {getattr(error, 'sqlite_errorname', 'no code')}"
