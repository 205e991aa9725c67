"""Applies commands in a SQLite transaction: the store's own, a caller's or an effect's.

In the store's own transaction, all steps from ``BEGIN IMMEDIATE`` to ``COMMIT`` run in one call on the
writer's thread, so a cancelled caller can't leave a transaction open.
"""

from __future__ import annotations

import contextlib
import json
import re
import sqlite3
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any

from effectlog._base.model import RunState
from effectlog.clock import WALL_CLOCK, Clock
from effectlog.errors import ConfigurationError, StoreError, StoreTrouble
from effectlog.store import commands as c
from effectlog.store.caller_transactions import (
    is_stale,
    no_transaction,
    transaction_control_error,
    without_waiting,
)
from effectlog.store.rows import EffectRow, RunRow, StoredRun
from effectlog.store.rules import claims
from effectlog.store.sql import row_mapping
from effectlog.store.sql.row_mapping import COLUMNS, Columns
from effectlog.store.sql.statements import statements
from effectlog.store.sql.transaction import SqlBatch
from effectlog.store.sqlite.connection import UNSTORABLE, translated
from effectlog.store.sqlite.file_guard import FileGuard
from effectlog.store.working_set import RowsNeeded, WorkingSet

SQL = statements("sqlite")
_CLOCKS_DIFFER = 1.0
"""Tolerance in seconds between a run's age on the wall clock and its age on the boot clock."""
_CHUNKS = (64, 32, 16, 8, 4, 2, 1)
"""Row counts per statement. There are few sizes, so that the prepared statements stay cached."""
_ROW = re.compile(r"VALUES (\((?:\?|, |[^()?])*\))")
_NEW_COLUMN = re.compile(r"new\.column(\d+)")
_JOINED = re.compile(r"FROM \(VALUES \([?, ]+\)\) AS new")


def apply_batch(
    connection: sqlite3.Connection,
    clock: Clock,
    live: RunningRuns,
    guard: FileGuard | None,
    commands: Sequence[c.Command],
) -> list[c.Outcome]:
    """Apply the commands atomically, in one durable transaction."""
    connection.execute("BEGIN IMMEDIATE")
    try:
        with guard.own_write() if guard else contextlib.nullcontext():
            outcomes = without_waiting(Batch(connection, clock, live).apply(commands))
            connection.execute("COMMIT")
    except BaseException:
        live.forget()
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise
    return outcomes


class Batch(SqlBatch):
    """A batch in the connection's open transaction. The file's write lock makes row locks unnecessary."""

    def __init__(self, connection: sqlite3.Connection, clock: Clock, live: RunningRuns) -> None:
        self._connection = connection
        self._clock = clock
        self._live = live
        live.check(connection)
        # Read the clocks after taking the write lock, so that waiting for the lock doesn't extend a lease.
        super().__init__(
            WorkingSet(now=clock.wall(), lease_now=clock.monotonic(), lease_clock=clock.identity)
        )

    async def fetch(self, statement: str, *args: Any, **named: Any) -> list[Any]:
        return fetch_rows(self._connection, statement, *args, **named)

    @staticmethod
    def arrays(rows: Iterable[Columns]) -> Iterable[Any]:
        return (list(rows),)

    async def write_rows(self, statement: str, rows: Sequence[Columns]) -> None:
        """Write the rows in chunks, by repeating the statement's ``VALUES (…)`` tuple.

        ``sqlite3`` releases the GIL at every statement step and then competes for it with threads that run
        user code. A hundred single-row statements therefore cost far more than one with a hundred rows.
        """
        at = 0
        for size in _CHUNKS:
            while len(rows) - at >= size:
                values = tuple(chain.from_iterable(rows[at : at + size]))
                self._connection.execute(_for_rows(SQL[statement], size), values)
                at += size

    async def write_pending(self, statement: str, rows: Sequence[Any]) -> None:
        columns = COLUMNS[statement]
        if statement == "save_effect":
            await self._write_effects(rows)
        elif statement in ("insert_run", "update_run"):
            await self.write_rows(statement, [(*columns(run), run.waits_since) for run in rows])
        else:
            await self.write_rows(statement, list(map(columns, rows)))

    async def _write_effects(self, effects: Iterable[EffectRow]) -> None:
        """Write the effects. For a start or a completion, write only the columns that can have changed."""
        writes: dict[str, list[Columns]] = {"insert_effect": [], "complete_effect": [], "save_effect": []}
        only_completed = self.working_set.changed_effects
        for effect in effects:
            if effect.version == 1:
                writes["insert_effect"].append(row_mapping.effect_insert(effect))
            elif only_completed[effect.run_id, effect.key]:
                writes["complete_effect"].append(row_mapping.effect_completion(effect))
            else:
                writes["save_effect"].append(row_mapping.effect_columns(effect))
        for statement, rows in writes.items():
            if rows:
                await self.write_rows(statement, rows)

    async def flushed(self) -> None:
        if self.working_set.changed_runs:
            await self._note_ends(self.working_set.just_ended())
        self._live.written(self.working_set)

    async def _note_ends(self, run_ids: Iterable[str]) -> None:
        """Delete these ended runs' own waits, and flag the runs that await them for another check."""
        if ended := [(run_id,) for run_id in run_ids]:
            await self.write_rows("forget_waits", ended)
            await self.write_rows("note_end", ended)

    async def load_runs(self, wanted: RowsNeeded) -> None:
        self._live.fill(self.working_set, wanted)
        if wanted.runs:
            rows = await self.fetch("load_runs", list(wanted.runs))
            for run in row_mapping.readable(row_mapping.run_from, rows):
                self.working_set.runs[run.id] = run

    async def schedule_rows(self, _: RowsNeeded) -> list[Any]:
        return await self.fetch("read_schedules")

    async def limit_rows(self, wanted: Mapping[str, bool]) -> list[Any]:
        return await self.fetch("load_limits", list(wanted))

    async def claim(self, command: c.Claim) -> c.Outcome:
        if names := [name for task in command.tasks if task.keyed or task.fair for name in task.names]:
            await self.write("date_back", tasks=names, now=self.working_set.now)
        return await super().claim(command)

    async def claimable(self, query: claims.FindDue) -> list[claims.Row]:
        tasks, now = list(query.names), self.working_set.now
        found = await self.fetch("claimable", tasks=tasks, now=now, limit=query.limit)
        if query.suspects:
            found += await self.fetch("claimable_suspect", tasks=tasks, now=now, limit=1)
        return found

    async def load_candidates(self, run_ids: set[str]) -> None:
        await self.load(RowsNeeded(runs=run_ids))

    async def take_undamaged(self, command: c.Claim, found: list[str]) -> list[StoredRun]:
        try:
            with _savepoint(self._connection):
                stored = await self.take(command, found)
        except UNSTORABLE:
            claims.forget_claim(self.working_set, found)
            self._live.forget()
            stored = [run for run_id in found for run in await self._take_alone(command, run_id)]
        self._live.claimed(stored)
        return stored

    async def _take_alone(self, command: c.Claim, run_id: str) -> list[StoredRun]:
        try:
            with _savepoint(self._connection):
                return await self.take(command, [run_id])
        except UNSTORABLE as error:
            reason = claims.give_up_damaged(self.working_set, run_id, error)
            await self.write("fail_damaged", self.working_set.now, reason, run_id)
            await self._note_ends([run_id])
            return []

    async def purgeable(self, command: c.Purge, /, **conditions: Any) -> list[Any]:
        booted = None if self._clock.identity == WALL_CLOCK else self._clock.identity
        ended_by_boot = self._clock.boot() - command.older_than + _CLOCKS_DIFFER
        statement = "purgeable_among"
        if command.run_ids is None:
            statement = "purgeable"
            del conditions["only"]
        rows = await self.fetch(statement, **conditions, booted=booted, ended_by_boot=ended_by_boot)
        self._live.removed(row[0] for row in rows)
        return rows

    async def clock_set_back(self, _: float) -> None:
        await self.write("go_by_clock_set_back", now=self.working_set.now)


def fetch_rows(connection: sqlite3.Connection, statement: str, *args: Any, **named: Any) -> list[Any]:
    """Run a statement like ``Fetch``, but blocking."""
    values = {name: _bound(value) for name, value in named.items()} or tuple(map(_bound, args))
    # Fetch all rows first: a statement left unfinished by an unreadable row would hold its snapshot open.
    return connection.execute(SQL.get(statement, statement), values).fetchall()


def _bound(value: Any) -> Any:
    """Encode a list as a JSON array, which ``json_each`` takes as a single SQL parameter."""
    return json.dumps(value) if isinstance(value, list) else value


def read_on[T](connection: sqlite3.Connection, read: Callable[..., Awaitable[T]], *args: Any) -> T:
    """Return the result of ``read(fetch, *args)``, with a ``Fetch`` that uses this connection."""

    async def fetch(statement: str, *values: Any, **named: Any) -> list[Any]:
        return fetch_rows(connection, statement, *values, **named)

    async def steps() -> T:
        return await read(fetch, *args)

    return without_waiting(steps())


@cache
def _for_rows(statement: str, rows: int) -> str:
    """Return the SQL for this many rows."""
    if rows == 1 and _JOINED.search(statement):
        # A join makes SQLite build temporary tables, which cost more than updating the row.
        return _NEW_COLUMN.sub(r"?\1", _JOINED.sub("", statement))
    return _ROW.sub(lambda row: "VALUES " + ", ".join([row[1]] * rows), statement, count=1)


@contextlib.contextmanager
def _savepoint(connection: sqlite3.Connection) -> Iterator[Callable[[], None]]:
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


@dataclass(slots=True)
class _Live:
    run: RunRow
    effects: dict[str, EffectRow] = field(default_factory=dict)
    """All effects of the run. An effect that is missing here doesn't exist in the database either."""


class RunningRuns:
    """The writer connection's cache of running runs and their effects.

    With the cache, recording an effect needs a write but no read. Each write transaction checks
    ``data_version`` and clears the cache if another connection has committed. A failed transaction also
    clears the cache.
    """

    def __init__(self) -> None:
        self._runs: dict[str, _Live] = {}
        self.version: int | None = None
        """The ``data_version`` that the latest transaction read."""

    def check(self, connection: sqlite3.Connection) -> None:
        """Clear the cache if another connection has committed. Call this inside the transaction."""
        (version,) = connection.execute("PRAGMA data_version").fetchone()
        if version != self.version:
            self._runs.clear()
            self.version = version

    def forget(self) -> None:
        """Clear the cache, which may contain changes that were never committed."""
        self._runs.clear()

    def fill(self, working_set: WorkingSet, wanted: RowsNeeded) -> None:
        """Add the cached rows to the working set, and remove them from ``wanted``."""
        for run_id in self._runs.keys() & wanted.runs:
            working_set.runs[run_id] = self._runs[run_id].run
            wanted.runs.remove(run_id)
        for run_id, key in list(wanted.effects):
            if live := self._runs.get(run_id):
                if key in live.effects:
                    working_set.effects[run_id, key] = live.effects[key]
                wanted.effects.remove((run_id, key))
        for run_id in self._runs.keys() & wanted.unsettled_of:
            for key, effect in self._runs[run_id].effects.items():
                if effect.unsettled:
                    working_set.effects[run_id, key] = effect
            wanted.unsettled_of.remove(run_id)

    def claimed(self, runs: list[StoredRun]) -> None:
        """Cache newly claimed runs. The rows are copied, because the caller passes the originals on."""
        for run in runs:
            if run.damage is not None:
                continue
            effects = {effect.key: effect.copy() for effect in run.effects}
            self._runs[run.row.id] = _Live(run.row.copy(), effects)

    def written(self, working_set: WorkingSet) -> None:
        for run_id, key in working_set.changed_effects:
            live = self._runs.get(run_id)
            if live is not None:
                live.effects[key] = working_set.effects[run_id, key]
        for run_id in working_set.changed_runs:
            if run_id in self._runs:
                self._runs[run_id].run = working_set.runs[run_id]
                if working_set.runs[run_id].state is not RunState.RUNNING:
                    del self._runs[run_id]

    def removed(self, run_ids: Iterable[str]) -> None:
        """Evict purged runs as a precaution, although a running run is never purged."""
        for run_id in run_ids:
            self._runs.pop(run_id, None)


# --- Callers' and effects' transactions ---------------------------------------------------------------------
# On the caller's connection, the store never commits, and rolls back only to its own savepoint. The commands
# are stored if and only if the caller's transaction commits.


def apply_within(
    connection: sqlite3.Connection, path: str, clock: Clock, commands: Sequence[c.Command]
) -> list[c.Outcome]:
    """Apply the commands in the open transaction. Undo all of them if any outcome is refused or late."""
    factories = connection.row_factory, connection.text_factory
    connection.row_factory, connection.text_factory = None, str
    try:
        _check_joinable(connection, path)
        with _savepoint(connection) as undo:
            outcomes = without_waiting(Batch(connection, clock, RunningRuns()).apply(commands))
            if any(map(is_stale, outcomes)):
                undo()
            return outcomes
    finally:
        connection.row_factory, connection.text_factory = factories


def _check_joinable(connection: sqlite3.Connection, path: str) -> None:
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


async def on_its_thread[T](connection: Any, function: Callable[..., T], *args: Any) -> T:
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
        raise transaction_control_error() from error


def _keep_open(action: int, *_: Any) -> int:
    """Deny transaction control except savepoints, so that an effect commits only with its record."""
    return sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_TRANSACTION else sqlite3.SQLITE_OK
