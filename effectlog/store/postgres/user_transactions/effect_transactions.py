"""The transaction in which an effect writes to the store's database, for ``def`` and ``async def`` effects.

The rules are coroutines over a ``Loan``, which hides the driver. A blocking driver never suspends them, so
they run without an event loop. The server rolls back any uncommitted writes, even if this process dies.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Protocol, cast

import asyncpg  # type: ignore[import-untyped]

from effectlog.errors import StoreError, StoreTrouble
from effectlog.store.caller_transactions import EndedByItselfError, without_waiting
from effectlog.store.postgres.connection import abandon, time_limit
from effectlog.store.postgres.driver_errors import is_lost, translated
from effectlog.store.postgres.pool import Pool
from effectlog.store.postgres.standby import noticed
from effectlog.store.postgres.user_transactions.caller_transactions import borrow
from effectlog.store.postgres_url import PostgresUrl

LONGEST = 600.0
"""Seconds after which an effect's transaction times out and its connection is closed."""


class Loan(Protocol):
    """A driver's connection that is reserved for one effect. Driver errors propagate."""

    connection: Any

    @property
    def is_idle(self) -> bool:
        """Whether the connection works and has no transaction."""
        ...

    def time_limit(self, seconds: float) -> AbstractContextManager[None]:
        """Close the connection if the block exceeds ``seconds``."""
        ...

    async def begin(self, settings: str) -> None:
        """Begin a READ COMMITTED transaction, and execute the statement ``settings`` in it."""
        ...

    async def commit(self) -> None:
        """Commit. Raise WaitCancelledError if the wait for the synchronous standby was cancelled."""
        ...

    async def roll_back(self) -> None: ...

    def refuse_unfinished(self) -> None:
        """Raise if a statement is unfinished, because the next one would wait for it forever."""

    def abandon(self) -> None:
        """Close the connection immediately."""
        ...


class BlockingLoan(Loan, Protocol):
    """A loan whose coroutines never suspend."""

    def interrupt(self, reason: Callable[[], Exception | None]) -> AbstractContextManager[None]: ...


# --- The rules ----------------------------------------------------------------------------------------------


class OpenTransaction:
    """A transaction for an effect's own writes, rolled back unless ``commit`` is called."""

    def __init__(self, loan: Loan, url: PostgresUrl, limit: float, is_same: str) -> None:
        self.loan = loan
        self._is_same = is_same
        self.connection = loan.connection
        self._url = url
        self._limit = limit
        self._committing = False

    @property
    def is_open(self) -> bool:
        """Whether the effect left the transaction open. A lost connection counts as open; using it fails."""
        return not self.loan.is_idle

    async def commit(self) -> None:
        """Commit. Raise StoreError with ``StoreTrouble.OUTCOME_UNKNOWN`` if the response is lost.

        The same error is raised if the wait for the synchronous standby is cancelled. Raises
        EndedByItselfError, and commits nothing, if this is a second transaction that the effect has begun.
        """
        self._committing = True
        try:
            with self.loan.time_limit(self._limit):
                if await self._was_restarted():
                    raise EndedByItselfError
                await self.loan.commit()
        except Exception as error:
            if not is_lost(error):
                raise  # The server refused the commit, for example because of a deferred constraint.
            self.loan.abandon()
            raise StoreError(
                f"{self._url.name}: a commit was not confirmed ({type(error).__name__})",
                transient=True,
                reason=StoreTrouble.OUTCOME_UNKNOWN,
            ) from error

    async def _was_restarted(self) -> bool:
        """Whether the effect has ended the transaction and begun another."""
        self.loan.refuse_unfinished()
        ((same,),) = await (await borrow(self.connection)).fetch(self._is_same)
        return not same

    async def roll_back(self, error: BaseException) -> None:
        """Roll back after ``error``. Raise another error if that one would mislead the caller."""
        if not (self.is_open or self._committing) and isinstance(error, Exception):
            raise EndedByItselfError from error  # The function may have committed before it raised.
        restarted = rolled_back = False
        try:
            with self.loan.time_limit(self._limit):
                if isinstance(error, Exception) and not self._committing:
                    with contextlib.suppress(Exception):  # An aborted transaction answers no query.
                        restarted = await self._was_restarted()
                await self.loan.roll_back()
                rolled_back = True
        except BaseException:  # Even a second cancellation: closing the connection rolls back too.
            self.loan.abandon()
        if restarted:
            raise EndedByItselfError from error
        if not (rolled_back or _is_unknown(error)) and _caused_by_lost_connection(error):
            raise StoreError(
                f"{self._url.name}: the connection of an effect's transaction was lost before the commit "
                f"({self._url.hide(str(error)) or type(error).__name__}), so nothing that it wrote is stored",
                transient=True,
                reason=StoreTrouble.TRANSACTION_LOST,
            ) from error


class BlockingTransaction:
    """``OpenTransaction`` for a ``def`` effect."""

    def __init__(self, opened: OpenTransaction) -> None:
        self._opened = opened
        self.connection = opened.connection
        self._loan = cast("BlockingLoan", opened.loan)
        self.interrupt = self._loan.interrupt

    @property
    def is_open(self) -> bool:
        self._loan.refuse_unfinished()
        return self._opened.is_open

    def commit(self) -> None:
        without_waiting(self._opened.commit())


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
    """Opens transactions for effects. ``limit`` is the seconds that the server gets to begin or end one."""

    def __init__(self, url: PostgresUrl, sql: Mapping[str, str], limit: float) -> None:
        self._url = url
        self._sql = sql
        self._limit = limit

    @contextlib.asynccontextmanager
    async def open(self, lending: AbstractAsyncContextManager[Loan]) -> AsyncIterator[OpenTransaction]:
        """Open a transaction on a lent connection, and give the connection back afterwards."""
        stack = contextlib.AsyncExitStack()
        try:
            opened = await self._begin(stack, lending)
            try:
                yield opened
            except BaseException as error:
                await opened.roll_back(error)
                raise
        finally:
            with contextlib.suppress(Exception):  # A failed connection reset doesn't undo the commit.
                await stack.aclose()

    @contextlib.contextmanager
    def open_sync(self, lending: AbstractAsyncContextManager[BlockingLoan]) -> Iterator[BlockingTransaction]:
        """Perform ``open`` on the calling thread."""
        opening = self.open(lending)
        opened = without_waiting(opening.__aenter__())
        try:
            yield BlockingTransaction(opened)
        except BaseException as error:
            without_waiting(opening.__aexit__(type(error), error, error.__traceback__))
            raise
        without_waiting(opening.__aexit__(None, None, None))

    async def _begin(
        self, stack: contextlib.AsyncExitStack, lending: AbstractAsyncContextManager[Loan]
    ) -> OpenTransaction:
        try:
            loan = await stack.enter_async_context(lending)
            with loan.time_limit(self._limit):
                await loan.begin(self._sql["effect_settings"])
        except Exception as error:
            raise translated(error, self._url) from error
        return OpenTransaction(loan, self._url, self._limit, self._sql["is_effect_transaction"])


# --- asyncpg's connections ----------------------------------------------------------------------------------


class _AsyncpgLoan:
    def __init__(self, connection: Any, pool: Pool) -> None:
        self.connection = connection
        self._suspicion = pool.suspicion
        # Unlike a plain BEGIN, this makes the effect's own ``connection.transaction()`` a savepoint.
        self._transaction = connection.transaction(isolation="read_committed")

    @property
    def is_idle(self) -> bool:
        try:
            return not (self.connection.is_closed() or self.connection.is_in_transaction())
        except asyncpg.InterfaceError:  # The connection broke and is back in its pool.
            return False

    def time_limit(self, seconds: float) -> AbstractContextManager[None]:
        return time_limit(self.connection, seconds, self._suspicion)

    async def begin(self, settings: str) -> None:
        await self._transaction.start()
        await self.connection.fetch(settings)

    async def commit(self) -> None:
        with noticed(self.connection) as cancelled:
            await self._transaction.commit()
        if cancelled:
            raise cancelled[0]

    async def roll_back(self) -> None:
        await self._transaction.rollback()

    def refuse_unfinished(self) -> None:
        """Do nothing, because asyncpg refuses the next statement itself."""

    def abandon(self) -> None:
        abandon(self.connection)


class LoopPools:
    """Gives each event loop a pool of its own, because an asyncpg connection can't move between loops."""

    def __init__(self, new_pool: Callable[[], Pool]) -> None:
        self._new_pool = new_pool
        self._lanes: dict[asyncio.AbstractEventLoop, tuple[Pool, asyncio.Future[None]]] = {}

    @contextlib.asynccontextmanager
    async def lend(self, *, pooled: bool) -> AsyncIterator[Loan]:
        """Lend a connection of the running loop for at most ``LONGEST`` seconds."""
        loop = asyncio.get_running_loop()
        for other in [other for other in self._lanes if other.is_closed()]:
            del self._lanes[other]
        if loop not in self._lanes:
            pool = self._new_pool()
            self._lanes[loop] = pool, asyncio.ensure_future(pool.open(pooled=pooled))
        pool, opened = self._lanes[loop]
        await asyncio.shield(opened)
        async with pool.lend(limit=LONGEST) as connection:
            yield _AsyncpgLoan(connection, pool)

    async def close(self) -> None:
        """Close the pools of running event loops. Other connections close when the process exits."""
        pools, self._lanes = self._lanes, {}
        for loop, (pool, _) in pools.items():
            if loop.is_running():
                closing = asyncio.run_coroutine_threadsafe(pool.close(), loop)
                with contextlib.suppress(Exception):
                    await asyncio.wait_for(asyncio.wrap_future(closing), pool.limit)
