"""Keeps a caller of ``once`` inside ``atomic()`` from waiting for an attempt that waits for its commit.

The attempt has its own connection. The call is not refused, because it works unless the two share rows.
"""

import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from django.apps import apps
from django.db import OperationalError, connections

from effectlog import ConfigurationError
from effectlog._base.error_info import with_causes
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.context import attempt_or_none
from effectlog.store import caller_locks

_CURE = (
    "Call it after the atomic() block, or have a worker execute it after the commit with "
    "effectlog.django.enqueue(task, ...). Under ATOMIC_REQUESTS, decorate the view with "
    "django.db.transaction.non_atomic_requests"
)
_LOOK_EVERY = 0.25
"""Seconds between two searches for blocked sessions. A shorter call makes none."""
_SESSION = "effectlog run "
_FOREIGN_KEY_VIOLATION = "23503"


def prepare_connection(connection: Any, **_: Any) -> None:
    """Receive ``connection_created``, which a pool sends each time that it lends a connection."""
    if connection.vendor == "sqlite" and _note_begin not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _note_begin)  # ``execute_wrapper()`` removes the last one.
    if connection.vendor != "postgresql":
        return
    if isinstance(attempt := attempt_or_none(), Attempt):
        attempt.note_connection(lambda: connection.connection)
    # The name shows the session to a caller in another process, or behind a pooler. A project's own stays.
    name = connection.connection.info.parameter_status("application_name") or ""
    wanted = _SESSION + attempt.run_id if attempt else ""
    if name != wanted and (not name or name.startswith(_SESSION)) and connection.autocommit:
        caller_locks.name_session(connection.connection, wanted)


def _note_begin(execute: Any, sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    """Tell a write from ``BEGIN IMMEDIATE``, which takes the same lock."""
    connection = context["connection"]
    if connection.connection is not None and not connection.connection.in_transaction:
        connection.effectlog_changes = connection.connection.total_changes
    return execute(sql, params, many, context)


def open_transaction(store: str, task: str) -> "OpenTransaction | None":
    """Return this thread's transactions, if any. Raises ConfigurationError if one locks the store."""
    found = [one for one in connections.all(initialized_only=True) if _may_hold_locks(one)]
    for one in found:
        if one.vendor == "sqlite" and store == f"sqlite:///{Path(one.settings_dict['NAME']).resolve()}":
            raise ConfigurationError(
                f"task {task} was not executed, because its caller's transaction on database {one.alias!r} "
                f"holds SQLite's write lock, which the run would wait for. {_CURE}"
            )
    return OpenTransaction(task, found) if found else None


def _may_hold_locks(connection: Any) -> bool:
    if connection.connection is None or connection.autocommit or connection.allow_thread_sharing:
        return False  # A test shares its connection with the attempt.
    if connection.vendor == "postgresql":
        return caller_locks.has_begun(connection.connection)
    return connection.vendor == "sqlite" and caller_locks.holds_write_lock(connection.connection)


def _inserted_into(connection: Any) -> list[str] | None:
    """Return the tables that may have new rows, or None if the transaction has not written."""
    if connection.vendor == "postgresql":
        return caller_locks.inserted_into(connection.connection)
    if connection.connection.total_changes == getattr(connection, "effectlog_changes", None):
        return None
    return [model._meta.db_table for model in apps.get_models()]  # noqa: SLF001 - public


class OpenTransaction:
    """The transactions of one caller. ``CallersTransaction`` describes the members."""

    def __init__(self, task: str, found: list[Any]) -> None:
        self.attempts: list[Attempt] = []
        self.connections: list[tuple[Attempt, Any]] = []
        self.warning = self._problem = ""
        self._task, self._looked_at = task, time.monotonic()
        self._postgres = [one.connection for one in found if one.vendor == "postgresql"]
        self._locks_file = len(self._postgres) < len(found)
        self._tables: set[str] = set()
        """The tables that may have rows which only the caller sees."""
        for one in found:
            if (tables := _inserted_into(one)) is None:
                continue
            self._tables.update(tables)
            self.warning = (
                f"task {task} is executed while its caller's transaction on database {one.alias!r} has "
                "written. The task has its own connection, so it doesn't see those changes, and a rollback "
                f"doesn't undo it. {_CURE}"
            )

    def note_error(self, error: BaseException) -> None:
        unseen = tuple(one.DoesNotExist for one in apps.get_models() if one._meta.db_table in self._tables)  # noqa: SLF001 - public
        for cause in with_causes(error):
            if self._locks_file and isinstance(cause, OperationalError) and "is locked" in str(cause):
                self._release("waits for SQLite's write lock, which its caller's transaction holds")
            elif isinstance(cause, unseen) or (
                getattr(cause, "sqlstate", None) == _FOREIGN_KEY_VIOLATION
                and any(f'"{table}"' in str(cause) for table in self._tables)
            ):
                self._release("misses a row that its caller's transaction may have created", later=True)

    def check(self, run_id: str) -> None:
        if not self._problem and time.monotonic() - self._looked_at > _LOOK_EVERY:
            self._looked_at = time.monotonic()
            for own in filter(caller_locks.has_begun, self._postgres):
                self._release_if_blocked(caller_locks.blocked_by(own), run_id)
        if self._problem:
            raise ConfigurationError(
                f"run {run_id} of task {self._task} {self._problem}. The run is released, also if this "
                f"transaction rolls back: a worker or the next call with its key continues it. {_CURE}"
            )

    def _release_if_blocked(self, blocked: dict[int, str], run_id: str) -> None:
        here = [
            (attempt, connection)
            for attempt, current in self.connections
            if (connection := current()) is not None
            and (
                caller_locks.process_id(connection) in blocked
                or _SESSION + attempt.run_id in blocked.values()
            )
        ]
        if here or _SESSION + run_id in blocked.values():
            self._release("waits for a lock that its caller's transaction holds")
        for attempt, connection in here:
            if not attempt.under_way:  # An effect would be left in doubt. It goes on once the lock is free.
                with suppress(Exception):
                    connection.cancel()

    def _release(self, problem: str, *, later: bool = False) -> None:
        """``later`` gives the caller time to commit before a worker tries."""
        self._problem = problem
        for attempt in self.attempts:
            attempt.release_when_quiet(f"it {problem}" if later else "")
