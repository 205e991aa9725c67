"""Opens PostgreSQL transactions for effects' own writes.

Each event loop has its own pool, because a connection can't move between loops. The server rolls back any
uncommitted writes, even if this process dies.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any

import asyncpg  # type: ignore[import-untyped]  # the driver ships no type information

from effectlog.errors import StoreError, StoreTrouble
from effectlog.store.postgres.connection.errors import is_lost, translated
from effectlog.store.postgres.connection.pool import Pool, abandon, time_limit
from effectlog.store.postgres.transactions import cancelled_wait

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from effectlog.store.postgres.connection.pool import TimeoutCounter
    from effectlog.store.postgres_url import PostgresUrl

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
            with (
                time_limit(self.connection, self._limit),
                cancelled_wait.noticed(self.connection) as cancelled,
            ):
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
        except (
            BaseException
        ):  # Catch a second cancellation too: the caller closes the connection, which ends the transaction.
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
