"""Opens PostgreSQL connections and lends them out for a limited time.

Ordinary traffic and heartbeats use separate pools, so neither waits for the other. Queries are never
cancelled, because a COMMIT cancelled while it waits for a standby reports success without being replicated. A
call that times out has its connection closed instead. If the caller is cancelled, the call still finishes.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

import asyncpg  # type: ignore[import-untyped]  # the driver ships no type information

from effectlog.errors import StoreClosed, StoreError, StoreTrouble
from effectlog.store.statements import statements

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator

    from effectlog.store.postgres_url import PostgresUrl

T = TypeVar("T")

APPLICATION = "effectlog"
"""The ``application_name`` of the store's own connections, whose transactions never wait for user code."""
EFFECT_APPLICATION = "effectlog effect"
"""The ``application_name`` of connections lent to effects, whose transactions may wait for user code."""
SESSION_APPLICATION = "effectlog session"
"""The ``application_name`` of the session whose locks show that a process is alive, even if suspended."""
CONNECT_TIMEOUT = 5.0
"""Timeout in seconds for each try to connect."""
IDLE_LIFETIME = 60.0
"""Seconds after which an idle connection above the pool's minimum is closed."""


class Querying(Protocol):
    """A connection that can run a statement with numbered parameters and return the rows."""

    async def fetch(self, query: str, *args: Any) -> list[Any]: ...


class Connection(Querying, Protocol):
    """The methods of an asyncpg connection that the store uses."""

    async def execute(self, query: str, *args: Any) -> str: ...
    async def fetchval(self, query: str, *args: Any) -> Any: ...
    async def fetchrow(self, query: str, *args: Any) -> Any: ...
    async def add_listener(self, channel: str, callback: Callable[..., None]) -> None: ...
    def add_termination_listener(self, callback: Callable[..., None]) -> None: ...
    def add_log_listener(self, callback: Callable[..., None]) -> None: ...
    def remove_log_listener(self, callback: Callable[..., None]) -> None: ...
    def get_server_pid(self) -> int: ...
    def is_closed(self) -> bool: ...
    def terminate(self) -> None: ...
    async def close(self, *, timeout: float | None = None) -> None: ...


def _options(url: PostgresUrl, *, pooled: bool, application: str = APPLICATION) -> dict[str, Any]:
    options: dict[str, Any] = {"dsn": url.dsn, "timeout": CONNECT_TIMEOUT}
    options["server_settings"] = {"application_name": application}
    if pooled:
        # A transaction pooler switches server connections, so prepared statements can't be reused.
        options["statement_cache_size"] = 0
    if url.several_hosts and "target_session_attrs" not in url.dsn:
        options["target_session_attrs"] = "read-write"
    return options


async def connect(url: PostgresUrl, *, pooled: bool, application: str = APPLICATION) -> Connection:
    """Open a connection that belongs to no pool."""
    options = _options(url, pooled=pooled, application=application)
    connection = cast("Connection", await asyncpg.connect(**options))
    if not pooled:
        with time_limit(connection, CONNECT_TIMEOUT):
            await _trust_catalog_alone(connection)
    return connection


@contextlib.asynccontextmanager
async def apart(url: PostgresUrl) -> AsyncIterator[Connection]:
    """Yield a one-off connection. It caches no prepared statements, so it works behind a pooler."""
    connection = await connect(url, pooled=True)
    try:
        yield connection
    finally:
        with contextlib.suppress(Exception):
            await connection.close(timeout=1.0)


def abandon(connection: Connection) -> None:
    """Close the connection immediately, without a graceful shutdown. Pending queries fail."""
    # asyncpg raises if a broken connection has already been returned to its pool.
    with contextlib.suppress(asyncpg.InterfaceError):
        connection.terminate()


@contextlib.contextmanager
def time_limit(
    connection: Connection, seconds: float, suspicion: TimeoutCounter | None = None
) -> Iterator[None]:
    """Close the connection if the block exceeds ``seconds``, and flag other connections as suspect."""

    def end() -> None:
        if suspicion is not None:
            suspicion.record_timeout()
        abandon(connection)

    timer = asyncio.get_running_loop().call_later(seconds, end)
    try:
        yield
    finally:
        timer.cancel()


async def _keep_session(_: object) -> None:
    """Skip the reset of a returned connection: the store's transactions leave no session state."""


async def _trust_catalog_alone(connection: Connection) -> None:
    """Restrict ``search_path`` to pg_catalog, so that no other schema can shadow built-in functions.

    This uses SET rather than a startup parameter, because every pooler forwards statements.
    """
    await connection.execute(statements("postgres")["trust_catalog_alone"])


async def _learn_types(connection: Connection) -> None:
    """Make the driver look up parameter types now, rather than in the middle of a transaction."""
    await connection.fetch(statements("postgres")["learn_types"], [], [], [], [], [])


async def _prepare(connection: Connection) -> None:
    await _trust_catalog_alone(connection)
    await _learn_types(connection)


async def _prepare_shared(connection: Connection) -> None:
    """Prepare a connection shared with effects or a pooler's clients, leaving its settings unchanged."""
    await connection.execute(statements("postgres")["begin_read"])
    await _learn_types(connection)
    await connection.execute("ROLLBACK")


class TimeoutCounter:
    """Counts connection timeouts across a store's pools, so that suspect connections can be discarded.

    A network that silently drops one connection usually drops them all. After one timeout, the pools discard
    every connection that hasn't worked since, rather than waiting for each to time out.
    """

    def __init__(self) -> None:
        self.raised = 0
        """The number of timeouts. Threads update it without a lock; a lost increment is harmless."""

    def record_timeout(self) -> None:
        """Record that a connection timed out."""
        self.raised += 1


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
        self._suspicion = suspicion
        self._trusted: dict[int, int] = {}
        """Maps each backend pid to the store's timeout count when that connection last worked."""
        self._effects = effects
        self._see = see
        self._application = EFFECT_APPLICATION if effects else APPLICATION
        self._url = url
        self._size = size
        self.patience = patience
        self.limit = limit
        self._pool: Any = None
        self._lent = 0

    async def open(self, *, pooled: bool) -> None:
        self._pool = await asyncpg.create_pool(
            min_size=0,
            max_size=self._size,
            max_inactive_connection_lifetime=IDLE_LIFETIME,
            init=functools.partial(self._begin, _prepare_shared if pooled or self._effects else _prepare),
            reset=None if self._effects else _keep_session,
            **_options(self._url, pooled=pooled, application=self._application),
        )

    async def _begin(
        self, prepare: Callable[[Connection], Coroutine[Any, Any, None]], connection: Any
    ) -> None:
        raised, backend = self._suspicion.raised, connection.get_server_pid()
        await prepare(connection)
        if self._see is not None:
            await self._see(connection)
        self._trusted[backend] = raised
        connection.add_termination_listener(lambda _: self._trusted.pop(backend, None))

    @property
    def idle(self) -> int:
        return int(self._pool.get_idle_size()) if self._pool is not None else 0

    @property
    def lent(self) -> int:
        """The number of connections in use."""
        return self._lent

    async def close(self) -> None:
        pool, self._pool = self._pool, None
        if pool is None:
            return
        try:
            await asyncio.wait_for(pool.close(), CONNECT_TIMEOUT)
        except (TimeoutError, OSError, asyncpg.InterfaceError):
            pool.terminate()

    @contextlib.asynccontextmanager
    async def lend(self, *, limit: float | None = None) -> AsyncIterator[Connection]:
        """Lend a connection for one transaction of at most ``limit`` seconds.

        Raises StoreError if no connection becomes free in time. Driver errors propagate.
        """
        if self._pool is None:
            raise StoreClosed(f"{self._url.name} is not open; open the log with 'async with EffectLog(...)'")
        connection = await self._acquire_trusted()
        backend = connection.get_server_pid()
        self._lent += 1
        try:
            with time_limit(connection, limit or self.limit, self._suspicion):
                yield connection
            if backend in self._trusted:
                self._trusted[backend] = self._suspicion.raised
        finally:
            self._lent -= 1
            await self._give_back(connection)

    async def _give_back(self, connection: Connection) -> None:
        if self._pool is None:
            abandon(connection)
        else:
            await self._pool.release(connection)

    async def _acquire_trusted(self) -> Connection:
        """Acquire a connection that has worked since the last timeout, closing any that have not."""
        while True:
            connection = await self._acquire()
            if self._trusted.get(connection.get_server_pid(), -1) >= self._suspicion.raised:
                return connection
            abandon(connection)
            await self._give_back(connection)

    async def _acquire(self) -> Connection:
        try:
            return cast("Connection", await self._pool.acquire(timeout=self.patience))
        except TimeoutError as error:
            if self._lent < self._size:
                raise
            raise StoreError(
                f"{self._url.name}: all {self._size} connections of this process are in use, and none came "
                f"free within {self.patience:g} s; raise pool_size, or look for slow queries",
                transient=True,
                reason=StoreTrouble.POOL_EXHAUSTED,
            ) from error


class Shield:
    """Runs coroutines to completion even if their callers are cancelled."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[Any]] = set()

    async def call(self, coroutine: Coroutine[Any, Any, T]) -> T:
        task = asyncio.ensure_future(coroutine)
        self._running.add(task)
        task.add_done_callback(self._forget)
        return await asyncio.shield(task)

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if not task.cancelled():
            task.exception()  # Mark the exception as retrieved, in case the caller was cancelled.

    async def settle(self, seconds: float) -> None:
        """Wait up to ``seconds`` for the running calls, then cancel any that remain."""
        if self._running:
            _, late = await asyncio.wait(self._running, timeout=seconds)
            for task in late:
                task.cancel()
