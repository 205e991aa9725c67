"""PostgreSQL transactions that user code writes in: a caller's own, and a transactional effect's."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import secrets
from typing import TYPE_CHECKING, Any, Protocol

import asyncpg  # type: ignore[import-untyped]

from effectlog.errors import ConfigurationError, EffectLogError, StoreError, StoreTrouble
from effectlog.store import commands as c
from effectlog.store.caller_transactions import driver_connection, is_stale, no_connection, no_transaction
from effectlog.store.postgres.commits import has_standby, noticed
from effectlog.store.postgres.connection import (
    TRANSACTION_ABORTED,
    LostRaceError,
    Pool,
    abandon,
    is_lost,
    sqlstate,
    time_limit,
    translated,
    which_database,
)
from effectlog.store.postgres.transaction import Batch, BlockedError, SetAside, apply_batch
from effectlog.store.sql.transaction import check_commands

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping, Sequence
    from concurrent.futures import Future

    from effectlog.store.postgres.connection import Database, TimeoutCounter
    from effectlog.store.postgres_url import PostgresUrl


# --- A caller's transaction ---------------------------------------------------------------------------------
# The store never begins or ends the caller's transaction. After a conflict, it rolls back to its own
# savepoint and retries. The commands are stored if and only if the caller's transaction commits.

_TRIES = 20
_PAUSE = 0.01
_IDLE = 0
"""psycopg's transaction status of a connection without a transaction."""


class Borrowed(Protocol):
    """A driver-independent wrapper around the caller's connection."""

    waits: bool
    """Whether the driver is asynchronous. With a blocking driver, ``fetch`` never suspends."""

    async def fetch(self, query: str, *args: Any) -> list[Any]: ...


class _Asyncpg:
    waits = True

    def __init__(self, connection: Any) -> None:
        if not connection.is_in_transaction():
            raise no_transaction()
        self._connection = connection

    async def fetch(self, query: str, *args: Any) -> list[Any]:
        return list(await self._connection.fetch(query, *args))


class _Psycopg:
    def __init__(self, connection: Any) -> None:
        if connection.autocommit and connection.info.transaction_status == _IDLE:
            raise no_transaction()
        self._connection = connection
        self.waits = inspect.iscoroutinefunction(connection.execute)

    async def fetch(self, query: str, *args: Any) -> list[Any]:
        from psycopg import AsyncRawCursor, RawCursor  # noqa: PLC0415 - who has such a connection has it
        from psycopg.rows import tuple_row  # noqa: PLC0415 - as above

        values = [list(arg) if isinstance(arg, tuple) else arg for arg in args]
        if not self.waits:
            with RawCursor(self._connection, row_factory=tuple_row) as cursor:
                cursor.execute(query.encode(), values)
                return cursor.fetchall() if cursor.description else []
        async with AsyncRawCursor(self._connection, row_factory=tuple_row) as waiting:
            await waiting.execute(query.encode(), values)
            return await waiting.fetchall() if waiting.description else []


async def _borrow(transaction: Any) -> Borrowed:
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
) -> list[c.Outcome]:
    """Apply the commands on the caller's connection. Undo all of them if any is refused or late.

    ``database`` is the last known identity of the store's database, and ``refresh`` refreshes it.
    """
    try:
        connection = await _borrow(transaction)
        check_commands(commands)
        if not all(isinstance(command, c.FinishEffect) for command in commands):  # Effects use our pool.
            there = await which_database(connection, sql)
            if not there.is_same(database):
                await _recheck_database(connection, there, url, refresh())
        return await _apply(connection, commands, sql, schema)
    except EffectLogError:
        raise
    except Exception as error:
        if sqlstate(error) == TRANSACTION_ABORTED:
            raise ConfigurationError(
                "an earlier statement failed and its error was swallowed, so this transaction is aborted; "
                "roll back, and put each statement that may fail into a savepoint of its own"
            ) from error
        raise translated(error, url) from error


async def _recheck_database(
    connection: Borrowed, there: Database, url: PostgresUrl, refreshed: Future[Database]
) -> None:
    """Raise ConfigurationError if the caller's connection is not to the store's database."""
    database = await asyncio.wrap_future(refreshed) if connection.waits else refreshed.result()
    if not there.is_same(database):
        raise ConfigurationError(
            f"the connection is to {there}, and the store {url.name} is {database}; to commit your writes "
            "together with effectlog's, use a connection to the store's own database"
        )


async def _apply(
    connection: Borrowed, commands: Sequence[c.Command], sql: Mapping[str, str], schema: str
) -> list[c.Outcome]:
    # Creating runs doesn't lock the parent run, because a long transaction would block its heartbeats. For
    # the same reason, a refused batch releases its locks at once by rolling back to the savepoint.
    locking = any(isinstance(command, c.FinishEffect | c.SettleEffect) for command in commands)
    for tries in range(1, _TRIES + 1):
        await connection.fetch("SAVEPOINT effectlog")
        try:
            batch = Batch(connection, sql, schema, SetAside(), locking=locking)
            outcomes = await apply_batch(batch, commands, verify_dead=False)
        except (LostRaceError, BlockedError) as error:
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
            if any(map(is_stale, outcomes)):
                await connection.fetch("ROLLBACK TO SAVEPOINT effectlog")
            elif not batch.wrote and await has_standby(connection, sql):
                await _write_something(connection, sql)
            elif batch.news:
                await connection.fetch(sql["notify"], schema, "")
            await connection.fetch("RELEASE SAVEPOINT effectlog")
            return outcomes
    raise AssertionError  # The last try raised.


async def _write_something(connection: Borrowed, sql: Mapping[str, str]) -> None:
    """Make a dummy write, because a commit without any writes wouldn't wait for the standby."""
    passing = secrets.randbits(62)
    await connection.fetch(sql["add_writer"], passing)
    await connection.fetch(sql["remove_writer"], passing)


# --- An effect's transaction --------------------------------------------------------------------------------
# Each event loop has its own pool, because a connection can't move between loops. The server rolls back any
# uncommitted writes, even if this process dies.

LONGEST = 600.0
"""Seconds after which an effect's transaction times out and its connection is closed."""


class OpenTransaction:
    """A transaction for an effect's own writes, rolled back unless ``commit`` is called."""

    def __init__(self, connection: Any, transaction: Any, url: PostgresUrl, limit: float) -> None:
        self.connection = connection
        self._transaction = transaction
        self._url = url
        self._limit = limit

    @property
    def is_open(self) -> bool:
        """Whether the effect left the transaction open. A lost connection counts as open; using it fails."""
        try:
            return self.connection.is_closed() or bool(self.connection.is_in_transaction())
        except asyncpg.InterfaceError:  # The connection broke and is back in its pool.
            return True

    async def commit(self) -> None:
        """Commit. Raise StoreError with ``StoreTrouble.OUTCOME_UNKNOWN`` if the response is lost.

        The same error is raised if the wait for the synchronous standby is cancelled.
        """
        try:
            with time_limit(self.connection, self._limit), noticed(self.connection) as cancelled:
                await self._transaction.commit()
            if cancelled:
                raise cancelled[0]
        except Exception as error:
            if not is_lost(error):
                raise  # The server refused the commit, for example because of a deferred constraint.
            abandon(self.connection)
            raise StoreError(
                f"{self._url.name}: a commit was not confirmed ({type(error).__name__})",
                transient=True,
                reason=StoreTrouble.OUTCOME_UNKNOWN,
            ) from error


def _is_unknown(error: BaseException) -> bool:
    """Whether the commit's outcome is unknown, so only the journal can show if the writes were stored."""
    return isinstance(error, StoreError) and error.reason is StoreTrouble.OUTCOME_UNKNOWN


def _caused_by_lost_connection(error: BaseException | None) -> bool:
    """Whether the exception, or any exception in its chain, reports a lost connection."""
    seen = set[int]()
    while isinstance(error, Exception) and id(error) not in seen:
        if is_lost(error) or (
            isinstance(error, ExceptionGroup) and any(map(_caused_by_lost_connection, error.exceptions))
        ):
            return True
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    return False


class EffectTransactions:
    """Opens transactions for effects on the caller's event loop."""

    def __init__(
        self,
        url: PostgresUrl,
        sql: Mapping[str, str],
        suspicion: TimeoutCounter,
        *,
        size: int,
        patience: float,
        limit: float,
    ) -> None:
        self._suspicion = suspicion
        self._url = url
        self._sql = sql
        self._size = size
        self._patience = patience
        self._limit = limit
        self._lanes: dict[asyncio.AbstractEventLoop, tuple[Pool, asyncio.Future[None]]] = {}
        self.pooled = False

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator[OpenTransaction]:
        """Open a transaction on a connection reserved for the caller."""
        stack = contextlib.AsyncExitStack()
        try:
            connection, transaction = await self._begin(stack)
            try:
                yield OpenTransaction(connection, transaction, self._url, self._limit)
            except BaseException as error:
                if await self._rolled_back(connection, transaction):
                    raise
                abandon(connection)
                if not _is_unknown(error) and _caused_by_lost_connection(error):
                    raise self._lost(error) from error
                raise
        finally:
            with contextlib.suppress(Exception):  # A failed connection reset doesn't undo the commit.
                await stack.aclose()

    async def _begin(self, stack: contextlib.AsyncExitStack) -> tuple[Any, Any]:
        try:
            connection: Any = await stack.enter_async_context((await self._pool()).lend(limit=LONGEST))
            transaction = connection.transaction(isolation="read_committed")
            await transaction.start()
            await connection.fetch(self._sql["effect_settings"])
        except Exception as error:
            raise translated(error, self._url) from error
        return connection, transaction

    def _lost(self, error: BaseException) -> StoreError:
        """Return an error that attributes the rollback to the lost connection, not the effect function."""
        return StoreError(
            f"{self._url.name}: the connection of an effect's transaction was lost before the commit "
            f"({self._url.hide(str(error)) or type(error).__name__}), so nothing that it wrote is stored",
            transient=True,
            reason=StoreTrouble.TRANSACTION_LOST,
        )

    async def _rolled_back(self, connection: Any, transaction: Any) -> bool:
        try:
            with time_limit(connection, self._limit):
                await transaction.rollback()
        except BaseException:  # Even a second cancellation: the caller then closes the connection instead.
            return False
        return True

    async def _pool(self) -> Pool:
        loop = asyncio.get_running_loop()
        for other in [other for other in self._lanes if other.is_closed()]:
            del self._lanes[other]
        if loop not in self._lanes:
            pool = Pool(
                self._url,
                self._suspicion,
                size=self._size,
                patience=self._patience,
                limit=self._limit,
                effects=True,
            )
            self._lanes[loop] = pool, asyncio.ensure_future(pool.open(pooled=self.pooled))
        pool, opened = self._lanes[loop]
        await asyncio.shield(opened)
        return pool

    async def close(self) -> None:
        """Close the pools of running event loops. Other connections close when the process exits."""
        pools, self._lanes = self._lanes, {}
        for loop, (pool, _) in pools.items():
            if loop.is_running():
                closing = asyncio.run_coroutine_threadsafe(pool.close(), loop)
                with contextlib.suppress(Exception):
                    await asyncio.wait_for(asyncio.wrap_future(closing), self._limit)
