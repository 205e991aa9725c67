"""Lends asyncpg connections, and keeps only one open while the process is quiet.

Ordinary traffic and heartbeats use separate pools, so neither waits for the other.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, cast

import asyncpg  # type: ignore[import-untyped]

from effectlog.errors import StoreClosed, StoreError, StoreTrouble
from effectlog.store.postgres.address import CONNECT_TIMEOUT
from effectlog.store.postgres.connection import (
    APPLICATION,
    EFFECT_APPLICATION,
    IDLE_LIFETIME,
    Connection,
    TimeoutCounter,
    abandon,
    connect,
    time_limit,
)
from effectlog.store.postgres.driver_errors import is_crowded
from effectlog.store.postgres_url import PostgresUrl
from effectlog.store.sql.statements import statements

TRIM_INTERVAL, _BUSY = 2.0, 8
"""A pool is quiet, and keeps only one connection, unless this many loans overlap within these seconds."""
SHORT_WAIT, _FIRST_WAIT = 0.05, 0.5
"""Seconds to wait for a connection in use, or for the first to open, before a quiet pool opens another."""


async def _keep_session(_: object) -> None:
    """Skip the reset of a returned connection: the store's transactions leave no session state."""


async def _learn_types(connection: Connection) -> None:
    """Make the driver look up parameter types now, rather than in the middle of a transaction."""
    await connection.fetch(statements("postgres")["learn_types"], [], [], [], [], [])


async def _prepare(connection: Connection) -> None:
    """Keep other schemas from shadowing built-in functions. Poolers may refuse a startup parameter."""
    await connection.execute(statements("postgres")["trust_catalog_alone"])
    await _learn_types(connection)


async def _prepare_shared(connection: Connection) -> None:
    """Prepare a connection shared with effects or a pooler's clients, leaving its settings unchanged."""
    await connection.execute(statements("postgres")["begin_read"])
    await _learn_types(connection)
    await connection.execute("ROLLBACK")


def exhausted(url: PostgresUrl, size: int, patience: float) -> StoreError:
    return StoreError(
        f"{url.name}: all {size} connections of this process are in use, and none came free within "
        f"{patience:g} s; raise pool_size, or look for slow queries",
        transient=True,
        reason=StoreTrouble.POOL_EXHAUSTED,
    )


class Pool:
    """A pool of up to ``size`` connections, each lent for one transaction.

    ``patience`` is how many seconds to wait for a free connection or an unreachable server. ``limit`` is a
    transaction's timeout in seconds. With ``effects``, user code borrows the connections, so they are reset
    on return. ``see`` is called with each new connection.
    """

    def __init__(
        self,
        url: PostgresUrl,
        suspicion: TimeoutCounter,
        *,
        size: int,
        patience: float,
        limit: float,
        effects: bool = False,
        see: Callable[[Connection], Awaitable[None]] | None = None,
    ) -> None:
        self.suspicion = suspicion
        self._trusted: dict[int, int] = {}
        """Maps each backend pid to the store's timeout count when that connection last worked."""
        self._effects = effects
        self._see = see
        self._application = EFFECT_APPLICATION if effects else APPLICATION
        self.url = url
        self._size = size
        self.patience = patience
        self.limit = limit
        self._pool: Any = None
        self._lent = self._reserved = self._borrowers = self._overlaps = self._latest = 0
        self._connections: dict[int, Connection] = {}
        self._trimming: asyncio.TimerHandle | None = None
        self._spare: tuple[Connection, int, asyncio.TimerHandle] | None = None

    def keep_spare(self, connection: Connection) -> None:
        """Keep the connection that checked the store, for this pool or the session, whichever asks first."""
        expiry = asyncio.get_running_loop().call_later(IDLE_LIFETIME, abandon, connection)
        self._spare = connection, self.suspicion.raised, expiry

    def take_spare(self) -> Connection | None:
        if self._spare is None:
            return None
        (connection, timeouts, expiry), self._spare = self._spare, None
        expiry.cancel()
        if timeouts != self.suspicion.raised:
            abandon(connection)
        return None if connection.is_closed() else connection

    async def open(self, *, pooled: bool, reserved: int = 0) -> None:
        """``reserved`` of the ``size`` connections are left for the commit thread to open."""
        self._reserved = reserved
        self._returned = asyncio.Event()
        self._pool = await asyncpg.create_pool(
            min_size=0,
            max_size=self._size - reserved,
            max_inactive_connection_lifetime=IDLE_LIFETIME,
            reset=None if self._effects else _keep_session,
            connect=functools.partial(self._connect, pooled),
        )

    async def _connect(self, pooled: bool, *_: Any, **options: Any) -> Connection:
        spare = self.take_spare()
        connection = spare or await connect(self.url, pooled=pooled, application=self._application, **options)
        raised, backend = self.suspicion.raised, connection.get_server_pid()
        try:
            with time_limit(connection, self.limit, self.suspicion) if spare else contextlib.nullcontext():
                await (_prepare_shared if pooled or self._effects else _prepare)(connection)
                if self._see is not None:
                    await self._see(connection)
        except BaseException:
            abandon(connection)
            raise
        self._trusted[backend], self._connections[backend] = raised, connection
        connection.add_termination_listener(lambda _: self._trusted.pop(backend, None))
        connection.add_termination_listener(lambda _: self._connections.pop(backend, None))
        return connection

    @property
    def in_service(self) -> bool:
        """Whether the pool has a connection, or is opening one."""
        return bool(self._connections or self._borrowers)

    @property
    def idle(self) -> int:
        return int(self._pool.get_idle_size()) if self._pool is not None else 0

    @property
    def lent(self) -> int:
        """The number of connections in use."""
        return self._lent

    async def close(self) -> None:
        if spare := self.take_spare():
            abandon(spare)
        if self._trimming is not None:
            self._trimming.cancel()
        pool, self._pool, self._trimming = self._pool, None, None
        if pool is None:
            return
        try:
            await asyncio.wait_for(pool.close(), CONNECT_TIMEOUT)
        except TimeoutError, OSError, asyncpg.InterfaceError:
            pool.terminate()

    @contextlib.asynccontextmanager
    async def lend(self, *, limit: float | None = None) -> AsyncIterator[Connection]:
        """Lend a connection for one transaction of at most ``limit`` seconds.

        Raises StoreError if no connection becomes free in time. Driver errors propagate.
        """
        if self._borrowers:
            await self._wait_if_quiet()
        if self._pool is None:
            raise StoreClosed(f"{self.url.name} is not open; open the log with 'async with EffectLog(...)'")
        self._borrowers += 1
        try:
            connection = await self._acquire_trusted()
            backend = connection.get_server_pid()
            self._lent += 1
            try:
                with time_limit(connection, limit or self.limit, self.suspicion):
                    yield connection
                if backend in self._trusted:
                    self._trusted[backend] = self.suspicion.raised
            finally:
                self._lent -= 1
                await self._give_back(connection)
                self._latest = backend
        finally:
            self._borrowers -= 1
            self._returned.set()

    async def _wait_if_quiet(self) -> None:
        """Give a connection time to come back, so that polls that happen to coincide don't open another."""
        self._overlaps += 1
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(
                0 if self._effects else SHORT_WAIT if self._connections else _FIRST_WAIT
            ):
                while self._overlaps < _BUSY and self._borrowers >= max(len(self._connections), 1):
                    self._returned.clear()
                    await self._returned.wait()
        if self._trimming is None and self._pool is not None:
            self._trimming = asyncio.get_running_loop().call_later(TRIM_INTERVAL, self._trim)

    def _trim(self) -> None:
        """Close all connections of a quiet pool except the last one returned, which asyncpg lends next."""
        busy, self._overlaps, self._trimming = self._overlaps >= _BUSY, 0, None
        if busy or self._borrowers:
            self._trimming = asyncio.get_running_loop().call_later(TRIM_INTERVAL, self._trim)
            return
        for backend in self._connections.keys() - {self._latest}:
            abandon(self._connections[backend])

    async def _give_back(self, connection: Connection) -> None:
        if self._pool is None:
            abandon(connection)
        else:
            await self._pool.release(connection)

    async def _acquire_trusted(self) -> Connection:
        """Acquire a connection that has worked since the last timeout, closing any that have not."""
        while True:
            connection = await self._acquire()
            if self._trusted.get(connection.get_server_pid(), -1) >= self.suspicion.raised:
                return connection
            abandon(connection)
            await self._give_back(connection)

    async def _acquire(self) -> Connection:
        try:
            return cast("Connection", await self._pool.acquire(timeout=self.patience))
        except TimeoutError as error:
            if self._lent + self._reserved < self._size:
                raise
            raise exhausted(self.url, self._size, self.patience) from error
        except asyncpg.PostgresError as error:
            if is_crowded(error):
                self.suspicion.on_crowded()
            raise
