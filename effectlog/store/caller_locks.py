"""Asks a caller's own connection what its open transaction has written and locked.

Takes the connections of psycopg and sqlite3, and never ends their transactions.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from typing import Any

_IN_TRANSACTION = 2
_INSERTED_INTO = """
    SELECT relname FROM pg_locks JOIN pg_class ON oid = relation
    WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock' AND pg_stat_get_xact_tuples_inserted(oid) > 0
"""
# The second session that waits for a row is blocked by the first, not by the row's holder.
_BLOCKED = """
    WITH RECURSIVE blocked(pid) AS (
        SELECT pg_backend_pid()
        UNION SELECT l.pid FROM blocked b
        JOIN pg_locks l ON NOT granted AND b.pid = ANY(pg_blocking_pids(l.pid))
    )
    SELECT pid, application_name FROM blocked JOIN pg_stat_activity USING (pid) WHERE pid <> pg_backend_pid()
"""


def has_begun(connection: Any) -> bool:
    """Whether the PostgreSQL transaction has executed a statement, and has not failed."""
    return bool(connection.info.transaction_status == _IN_TRANSACTION)


def has_written(connection: Any) -> bool:
    """Whether the PostgreSQL transaction has changed or locked a row."""
    return _query(connection, "SELECT txid_current_if_assigned()") != [(None,)]


def inserted_into(connection: Any) -> list[str]:
    """Return the tables to which the PostgreSQL transaction may have added rows."""
    return [name for (name,) in _query(connection, _INSERTED_INTO)]


def is_select(sql: object) -> bool:
    return isinstance(sql, str) and sql.startswith("SELECT ")


def finds_a_row(cursor: Any, sql: str, values: Any) -> bool:
    """Repeat another connection's query, and close the cursor. The transaction keeps no lock or error."""
    with closing(cursor):
        cursor.execute("SAVEPOINT effectlog_look")
        try:
            cursor.execute(sql, values)
            return cursor.fetchone() is not None
        finally:
            cursor.execute("ROLLBACK TO effectlog_look")
            cursor.execute("RELEASE effectlog_look")


def blocked_by(connection: Any) -> dict[int, str]:
    """Return the name of each session that waits for this transaction, by its process id."""
    _query(connection, "SELECT pg_stat_clear_snapshot()")  # A transaction keeps its first view of sessions.
    return dict(_query(connection, _BLOCKED))


def process_id(connection: Any) -> Any:
    """Return the session's process id, also for asyncpg, or None if the connection has just closed."""
    with suppress(Exception):
        return connection.info.backend_pid if hasattr(connection, "info") else connection.get_server_pid()
    return None


def name_session(connection: Any, name: str) -> None:
    _query(connection, "SELECT set_config('application_name', %s, false)", name)


def _query(connection: Any, sql: str, *values: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(sql, values or None)
        return list(cursor.fetchall())


def holds_write_lock(connection: sqlite3.Connection) -> bool:
    """Python lacks ``sqlite3_txn_state``, but SQLite refuses to back up a connection that is writing."""
    statuses = []

    def stop(status: int, *_: int) -> None:
        statuses.append(status)
        raise InterruptedError

    with (
        closing(sqlite3.Connection(":memory:")) as nowhere,  # A traced ``connect`` returns a proxy.
        suppress(InterruptedError, sqlite3.Error, TypeError),
    ):
        connection.backup(nowhere, pages=1, progress=stop)
    return statuses == [sqlite3.SQLITE_BUSY]
