"""Applies commands inside a PostgreSQL transaction that user code writes in too.

The store never begins or ends the caller's transaction here. After a conflict, it undoes its own writes
and retries. The commands are stored if and only if the caller's transaction commits.
"""

from __future__ import annotations

import asyncio
import inspect
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Protocol

from effectlog.errors import ConfigurationError, EffectLogError, StoreError
from effectlog.store import commands as c
from effectlog.store.caller_transactions import driver_connection, is_stale, no_connection, no_transaction
from effectlog.store.postgres.batch import Batch, BlockedError, SetAside, apply_batch
from effectlog.store.postgres.connection import Querying
from effectlog.store.postgres.database_identity import Database, which_database
from effectlog.store.postgres.driver_errors import TRANSACTION_ABORTED, LostRaceError, sqlstate, translated
from effectlog.store.postgres.standby import has_standby
from effectlog.store.postgres.user_transactions.after_commit import AfterCommit
from effectlog.store.postgres_url import PostgresUrl
from effectlog.store.rules.execute import execute, needs
from effectlog.store.sql.row_mapping import COLUMNS, key_from
from effectlog.store.sql.transaction import check_commands

_TRIES = 20
_PAUSE = 0.01
_IDLE = 0
"""psycopg's transaction status of a connection without a transaction."""
_Applied = tuple[list[c.Outcome], str | None]
"""The outcomes, and the transaction's id if its commit must be announced."""


class Borrowed(Protocol):
    """A driver-independent wrapper around the caller's connection."""

    driver: Any
    waits: bool
    """Whether the driver is asynchronous. With a blocking driver, ``fetch`` never suspends."""

    async def fetch(self, query: str, *args: Any) -> list[Any]: ...


class _Asyncpg:
    waits = True

    def __init__(self, connection: Any) -> None:
        if not connection.is_in_transaction():
            raise no_transaction()
        self.driver = connection

    async def fetch(self, query: str, *args: Any) -> list[Any]:
        return list(await self.driver.fetch(query, *args))


class _Psycopg:
    def __init__(self, connection: Any) -> None:
        if connection.autocommit and connection.info.transaction_status == _IDLE:
            raise no_transaction()
        self.driver = connection
        self.waits = inspect.iscoroutinefunction(connection.execute)

    async def fetch(self, query: str, *args: Any) -> list[Any]:
        from psycopg import AsyncRawCursor, RawCursor  # noqa: PLC0415 - who has such a connection has it
        from psycopg.rows import tuple_row  # noqa: PLC0415 - as above

        values = [list(arg) if isinstance(arg, tuple) else arg for arg in args]
        if not self.waits:
            with RawCursor(self.driver, row_factory=tuple_row) as cursor:
                cursor.execute(query.encode(), values)
                return cursor.fetchall() if cursor.description else []
        async with AsyncRawCursor(self.driver, row_factory=tuple_row) as waiting:
            await waiting.execute(query.encode(), values)
            return await waiting.fetchall() if waiting.description else []


async def borrow(transaction: Any) -> Borrowed:
    """Wrap the caller's connection. Detect its driver by duck typing, to avoid importing drivers."""
    is_driver = hasattr(transaction, "is_in_transaction") or _is_psycopg(transaction)
    connection = transaction if is_driver else await driver_connection(transaction)
    if hasattr(connection, "is_in_transaction"):
        return _Asyncpg(connection)
    if _is_psycopg(connection):
        return _Psycopg(connection)
    raise no_connection(connection, "asyncpg, psycopg 3")


def _is_psycopg(connection: Any) -> bool:
    return hasattr(connection, "pgconn") and hasattr(connection, "cursor")  # A Transaction has no cursor.


async def apply(
    transaction: Any,
    commands: Sequence[c.Command],
    sql: Mapping[str, str],
    schema: str,
    url: PostgresUrl,
    database: Database,
    refresh: Callable[[], Future[Database]],
    after_commit: AfterCommit,
) -> list[c.Outcome]:
    """Apply the commands on the caller's connection. Undo all of them if any is refused or late.

    ``database`` is the last known identity of the store's database, and ``refresh`` refreshes it.
    """
    try:
        connection = await borrow(transaction)
        check_commands(commands)
        ours = _finishes_effects(commands)  # Effects use our pool.
        now = 0.0 if ours else await _check_database(connection, sql, url, database, refresh)
        return await _apply(connection, commands, sql, schema, now, after_commit)
    except EffectLogError:
        raise
    except Exception as error:
        if sqlstate(error) == TRANSACTION_ABORTED:
            raise ConfigurationError(
                "an earlier statement failed and its error was swallowed, so this transaction is aborted; "
                "roll back, and put each statement that may fail into a savepoint of its own"
            ) from error
        raise translated(error, url) from error


def _finishes_effects(commands: Sequence[c.Command]) -> bool:
    return bool(commands) and all(isinstance(command, c.FinishEffect) for command in commands)


async def check_lent(
    transaction: Any,
    sql: Mapping[str, str],
    url: PostgresUrl,
    database: Database,
    refresh: Callable[[], Future[Database]],
) -> None:
    """Raise StoreError if psycopg has connected to another database than asyncpg, though with its URL."""
    try:
        await _check_database(await borrow(transaction), sql, url, database, refresh)
    except ConfigurationError as error:
        raise StoreError(
            f"{url.name}: psycopg reaches another database than asyncpg, so a transactional effect was not "
            "called; make sure that the URL's hosts, and any proxy or pooler, lead to only one database",
            transient=False,
        ) from error


async def _check_database(
    connection: Borrowed,
    sql: Mapping[str, str],
    url: PostgresUrl,
    database: Database,
    refresh: Callable[[], Future[Database]],
) -> float:
    """Return the server's time. Raise ConfigurationError if the connection is not to the store's database."""
    ((name, oid, runs, _, started, now),) = await connection.fetch(sql["database_and_time"])
    if Database(name, oid, runs, None, started).is_same(database):
        return float(now)
    there = await which_database(connection, sql)
    if not there.is_same(database):
        database = await asyncio.wrap_future(refresh()) if connection.waits else refresh().result()
    if not there.is_same(database):
        raise ConfigurationError(
            f"the connection is to {there}, and the store {url.name} is {database}; to commit your writes "
            "together with effectlog's, use a connection to the store's own database"
        )
    return float(now)


async def _apply(
    connection: Borrowed,
    commands: Sequence[c.Command],
    sql: Mapping[str, str],
    schema: str,
    now: float,
    after_commit: AfterCommit,
) -> list[c.Outcome]:
    # Creating runs doesn't lock the parent run, because a long transaction would block its heartbeats. For
    # the same reason, a refused batch releases its locks at once by rolling back to the savepoint.
    locking = any(isinstance(command, c.FinishEffect | c.SettleEffect) for command in commands)
    creates = len(commands) == 1 and isinstance(commands[0], c.CreateRuns) and commands[0].runs
    for tries in range(1, _TRIES + 1):
        batch = Batch(connection, sql, schema, SetAside(), locking=locking)
        batch.working_set.now = now
        try:
            outcomes, transaction_id = await (_create if creates else _in_savepoint)(batch, commands, sql)
        except (LostRaceError, BlockedError) as error:
            if not creates:
                await connection.fetch("ROLLBACK TO SAVEPOINT effectlog")
            if tries == _TRIES:
                raise StoreError(
                    f"another transaction holds a lock that this one needs ({error}); roll back and try "
                    "again",
                    transient=True,
                ) from error
            if connection.waits:
                await asyncio.sleep(_PAUSE)
            else:
                time.sleep(_PAUSE)  # noqa: ASYNC251 - a blocking driver's caller has no loop to yield to
        else:
            if transaction_id:
                after_commit.announce(batch.news, transaction_id, connection.driver)
            return outcomes
    raise AssertionError  # The last try raised.


async def _create(batch: Batch, commands: Sequence[c.Command], sql: Mapping[str, str]) -> _Applied:
    """Presume that the key is free. One statement checks that and writes, so it needs no savepoint."""
    rows, wanted = batch.working_set, needs(commands)
    if wanted.runs:
        await batch.load_runs(wanted)
    if is_stale(outcome := execute(rows, commands[0])):
        return [outcome], None
    keys = [*batch.arrays(wanted.keys), *batch.arrays(map(COLUMNS["insert_key"], rows.new_keys))] or [()] * 6
    runs = batch.arrays(map(COLUMNS["insert_run"], rows.new_runs))
    found = await batch.fetch("create_unless_taken", *keys, *runs)
    transaction_id, standby, scope = found[0][:3]
    if transaction_id:
        await batch.flushed()
        return [outcome], transaction_id
    if scope is None:
        raise LostRaceError("a run key was taken by another process")
    if standby:
        await _write_something(batch.connection, sql)
    rows.keys = {(row[2], row[3]): key_from(row[2:]) for row in found}
    return [execute(rows, commands[0])], None


async def _in_savepoint(batch: Batch, commands: Sequence[c.Command], sql: Mapping[str, str]) -> _Applied:
    connection, transaction_id = batch.connection, None
    await connection.fetch("SAVEPOINT effectlog")
    outcomes = await apply_batch(batch, commands, verify_dead=False)
    if any(map(is_stale, outcomes)):
        await connection.fetch("ROLLBACK TO SAVEPOINT effectlog")
    elif not batch.wrote and await has_standby(connection, sql):
        await _write_something(connection, sql)
    elif batch.news:
        ((transaction_id,),) = await connection.fetch(sql["transaction_id"])
    # An effect's COMMIT follows at once. If its process stalls before that, ``end_stalled`` finds it by the
    # savepoint's transaction id, which pg_locks shows only until the savepoint is released.
    if not _finishes_effects(commands):
        await connection.fetch("RELEASE SAVEPOINT effectlog")
    return outcomes, transaction_id


async def _write_something(connection: Querying, sql: Mapping[str, str]) -> None:
    """Make a dummy write, because a commit without any writes wouldn't wait for the standby."""
    passing = secrets.randbits(62)
    await connection.fetch(sql["add_writer"], passing)
    await connection.fetch(sql["remove_writer"], passing)
