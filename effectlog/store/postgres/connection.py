"""Connections to PostgreSQL: the pool, the driver's errors, and the server's clock and identity."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import re
import socket
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

import asyncpg  # type: ignore[import-untyped]

from effectlog._base.internals.forks import abandoned_in_child
from effectlog.clock import SystemClock, utc
from effectlog.errors import StoreClosed, StoreError, StoreRefused, StoreTrouble
from effectlog.store.postgres.address import CONNECT_TIMEOUT, earlier_reading, resolved
from effectlog.store.sql.statements import statements

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping
    from weakref import WeakSet

    from effectlog.store.postgres_url import Host, PostgresUrl

T = TypeVar("T")
logger = logging.getLogger("effectlog")

# --- Driver errors ------------------------------------------------------------------------------------------
# All SQLSTATE codes are defined here. Callers get a ``StoreError`` with advice, chained to the driver's
# error.

# Serialization failure, deadlock, and cancellation by statement_timeout or pg_cancel_backend.
# https://www.postgresql.org/docs/current/errcodes-appendix.html
_CONFLICTS = frozenset({"40001", "40P01", "57014"})
LOCK_TIMEOUT = "55P03"
DIVISION_BY_ZERO = "22012"
NO_PRIVILEGE = "42501"
TRANSACTION_ABORTED = "25P02"
_UNDEFINED = frozenset({"42P01", "3F000", "42703"})
_READ_ONLY = "25006"
# A shutdown, a crash, a time-out in an idle transaction, and a primary that became a standby.
_LOST = frozenset({"57P01", "57P02", "57P03", "57P05", "25P03", _READ_ONLY})
_BAD_CHARACTER = "22021"
_DISK_FULL = "53100"
_NO_SLOT = "53300"
_NO_SLOT_WORDS = ("max client", "too many clients", "too many connections", "remaining connection slots")
_INTERNAL_ERROR = "XX000"


class LostRaceError(Exception):
    """Another transaction inserted the same run key first. A retry will see that key."""


def sqlstate(error: BaseException) -> str:
    return getattr(error, "sqlstate", None) or ""


def is_conflict(error: BaseException) -> bool:
    """Whether the transaction was rolled back by a conflict, so that a retry may succeed."""
    return isinstance(error, LostRaceError) or sqlstate(error) in _CONFLICTS


def is_unstorable(error: BaseException) -> bool:
    """Whether a value violated a table constraint or didn't fit its column's type."""
    return sqlstate(error)[:2] in ("22", "23") or isinstance(error, ValueError)


def is_crowded(error: BaseException) -> bool:
    """Whether the server has too many connections. libpq and Supabase's pooler say so only in the text."""
    state = sqlstate(error)
    if state == _INTERNAL_ERROR or (not state and _is_psycopgs_loss(error)):
        return any(words in str(error).lower() for words in _NO_SLOT_WORDS)
    return state == _NO_SLOT


def _is_psycopgs_loss(error: BaseException) -> bool:
    psycopg = sys.modules.get("psycopg")  # It is heavy, and raises nothing before it has been imported.
    return isinstance(error, getattr(psycopg, "OperationalError", ()))


def is_lost(error: BaseException) -> bool:
    """Whether the connection broke or couldn't be opened, so that a new connection may succeed."""
    if is_crowded(error):
        return True
    state = sqlstate(error)
    if state:
        return state in _LOST or state.startswith("08")
    if isinstance(error, ValueError):  # A value that the driver can't send, or a bad URL.
        return False
    broken = (OSError, TimeoutError, asyncpg.InterfaceError, asyncpg.InternalClientError)
    return isinstance(error, broken) or _is_psycopgs_loss(error)


def translated(error: BaseException, url: PostgresUrl) -> StoreError:
    """Convert a driver error to a StoreError, which is ``transient`` if a retry may succeed."""
    if isinstance(error, StoreError):
        return error
    name, state = url.name, sqlstate(error)
    text = url.hide(str(error)) or type(error).__name__
    if isinstance(error, LostRaceError) or is_conflict(error):
        return StoreError(
            f"{name}: the transaction was aborted on every try ({text}); try again", transient=True
        )
    if state == LOCK_TIMEOUT:
        return StoreError(
            f"{name}: a row, a concurrency limit or a table is locked by another session; find it with "
            "'effectlog doctor' or pg_stat_activity (usually in state 'idle in transaction') and end it",
            transient=True,
        )
    if is_crowded(error):
        return StoreError(
            f"{name}: the server has no connection left ({text}); raise its limit (max_connections, a pooler's pool size) "
            f"or lower pool_size",
            transient=True,
        )
    if state == _READ_ONLY:
        return StoreError(f"{name}: the server takes no writes ({text})", transient=True)
    if is_lost(error):
        return StoreError(f"{name}: the server can't be reached ({text})", transient=True)
    if state == NO_PRIVILEGE:
        return StoreError(
            f"{name}: {text}; grant the worker's role its rights on the schema", transient=False
        )
    if state in _UNDEFINED:
        return StoreError(f"{name}: {text}; run 'effectlog migrate --store URL' first", transient=False)
    if state == _BAD_CHARACTER or isinstance(error.__cause__, UnicodeEncodeError):
        return StoreError(
            f"{name}: a key or name contains a NUL or a lone surrogate, which PostgreSQL can't store as "
            "text; nothing was stored",
            transient=False,
        )
    if state == _DISK_FULL:
        return StoreError(
            f"{name}: the server's disk is full; free space on it",
            transient=True,
            reason=StoreTrouble.TAKES_NO_WRITES,
        )
    return StoreError(f"{name}: {text}", transient=False)


def refused(error: BaseException, url: PostgresUrl) -> StoreRefused:
    """Convert an error at open to StoreRefused, which is ``transient`` if a retry may succeed."""
    if isinstance(error, StoreRefused):
        return error
    state = sqlstate(error)
    if state.startswith("28") or state == "3D000":
        return StoreRefused(f"{url.name}: {url.hide(str(error))}; check user, password and database")
    if isinstance(error, asyncpg.TargetServerAttributeNotMatched):
        return StoreRefused(
            f"{url.name}: no host accepts writes; name the primary's address in the URL", transient=True
        )
    cause = translated(error, url)
    return StoreRefused(str(cause), transient=cause.transient, reason=cause.reason)


# --- Connections and pools ----------------------------------------------------------------------------------
# Ordinary traffic and heartbeats use separate pools, so neither waits for the other. Queries are never
# cancelled, because a COMMIT cancelled while it waits for a standby reports success without being replicated.
# A call that times out has its connection closed instead. If the caller is cancelled, the call still
# finishes.

APPLICATION = "effectlog"
"""The ``application_name`` of the store's own connections, whose transactions never wait for user code."""
EFFECT_APPLICATION = "effectlog effect"
"""The ``application_name`` of connections lent to effects, whose transactions may wait for user code."""
SESSION_APPLICATION = "effectlog session"
"""The ``application_name`` of the session whose locks show that a process is alive, even if suspended."""
_TCP_OPTIONS = {
    "keepalives_idle": "TCP_KEEPALIVE" if sys.platform == "darwin" else "TCP_KEEPIDLE",
    "keepalives_interval": "TCP_KEEPINTVL",
    "keepalives_count": "TCP_KEEPCNT",
    "tcp_user_timeout": "TCP_USER_TIMEOUT",
}
IDLE_LIFETIME = 60.0
"""Seconds after which an idle connection is closed."""
TRIM_INTERVAL, _BUSY = 2.0, 8
"""A pool is quiet, and keeps only one connection, unless this many loans overlap within these seconds."""
SHORT_WAIT, _FIRST_WAIT = 0.05, 0.5
"""Seconds to wait for a connection in use, or for the first to open, before a quiet pool opens another."""


class Querying(Protocol):
    """A connection that can run a statement with numbered parameters and return the rows."""

    async def fetch(self, query: str, *args: Any) -> list[Any]: ...


class Connection(Querying, Protocol):
    """The methods of an asyncpg connection that the store uses."""

    async def execute(self, query: str, *args: Any) -> str: ...
    async def fetchval(self, query: str, *args: Any) -> Any: ...
    async def fetchrow(self, query: str, *args: Any) -> Any: ...
    async def prepare(self, query: str, *, name: str) -> Any: ...
    async def add_listener(self, channel: str, callback: Callable[..., None]) -> None: ...
    def add_termination_listener(self, callback: Callable[..., object]) -> None: ...
    def add_log_listener(self, callback: Callable[..., None]) -> None: ...
    def remove_log_listener(self, callback: Callable[..., None]) -> None: ...
    def get_server_pid(self) -> int: ...
    def is_closed(self) -> bool: ...
    def terminate(self) -> None: ...
    async def close(self, *, timeout: float | None = None) -> None: ...


class _QuickToListen(asyncpg.Connection):  # type: ignore[misc]
    """Saves the round trip in which ``add_listener`` would prepare its statement."""

    def fetch(self, query: str, *args: Any, **options: Any) -> Any:
        return self.execute(query) if query.startswith("LISTEN") else super().fetch(query, *args, **options)


def _close_in_child(connection: Any) -> None:
    """In a forked child, the socket of a present or future session would make a dead parent appear alive."""
    _unpooled.discard(connection)
    with contextlib.suppress(OSError, AttributeError):  # It may be closed already.
        os.close(connection._transport.get_extra_info("socket").fileno())  # noqa: SLF001


_unpooled: WeakSet[Any] = abandoned_in_child(_close_in_child)


async def connect(
    url: PostgresUrl, *, pooled: bool, application: str = APPLICATION, **options: Any
) -> Connection:
    """Connect to the first suitable host. As in libpq, each host has its own timeout and password."""
    address = resolved(url)
    options.setdefault("connection_class", _QuickToListen)
    if pooled:
        # A transaction pooler switches server connections, so prepared statements can't be reused.
        options["statement_cache_size"] = 0
    errors: list[Exception] = []
    for host in address.hosts:
        try:
            connection = await _log_in(url, host, options | address.for_asyncpg(host, application))
        except (OSError, asyncpg.CannotConnectNowError) as error:
            errors.append(error)
        except asyncpg.TargetServerAttributeNotMatched as error:
            errors.insert(0, error)  # An unreachable primary explains more than a standby does.
        else:
            # Begin here next time, because a heartbeat can't wait for a silent host.
            address.hosts = [host, *(other for other in address.hosts if other != host)]
            _keep_alive(connection, address.options)
            if type(connection) is _QuickToListen:
                _unpooled.add(connection)
            return cast("Connection", connection)
    raise errors[-1]


async def _log_in(url: PostgresUrl, host: Host, options: dict[str, Any]) -> Any:
    """Use libpq's password, or else the one that builds of 0.1 read, as with an unescaped colon."""
    address = resolved(url)
    own, earlier = address.password(host), earlier_reading(url).password
    first, second = (earlier, own) if address.uses_earlier_password or not own else (own, earlier)
    try:
        connection = await asyncpg.connect(**options, password=(used := first) or "")
    except (asyncpg.InvalidAuthorizationSpecificationError, asyncpg.ProtocolViolationError):
        if second in (None, first):
            raise
        connection = await asyncpg.connect(**options, password=(used := second))
    address.uses_earlier_password = used != own
    return connection


def _keep_alive(connection: Any, options: dict[str, str]) -> None:
    """Apply libpq's TCP options, for which asyncpg has no parameters."""
    if options.get("keepalives") != "0":
        with contextlib.suppress(OSError, AttributeError):  # Unix sockets and some systems lack them.
            tcp = connection._transport.get_extra_info("socket")  # noqa: SLF001
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for key, name in _TCP_OPTIONS.items():
                if options.get(key, "").lstrip("0").isdecimal():
                    tcp.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), int(options[key]))


def filled(query: str, *args: float | str) -> str:
    """Write the arguments into a statement, so that ``execute`` needs no round trip to prepare it."""
    texts = [str(arg).replace("\\", "\\\\").replace("'", "''") for arg in args]
    return re.sub(r"\$(\d+)", lambda found: f"E'{texts[int(found[1]) - 1]}'", query)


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


class TimeoutCounter:
    """Counts connection timeouts across a store's pools, so that suspect connections can be discarded.

    A network that silently drops one connection usually drops them all. After one timeout, the pools discard
    every connection that hasn't worked since, rather than waiting for each to time out.
    """

    def __init__(self) -> None:
        self.raised = 0
        """The number of timeouts. Threads update it without a lock; a lost increment is harmless."""
        self.on_crowded: Callable[[], None] = lambda: None
        """Called from any thread when the server has no connection left for a pool."""

    def record_timeout(self) -> None:
        """Record that a connection timed out."""
        self.raised += 1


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
        except (TimeoutError, OSError, asyncpg.InterfaceError):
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


# --- The server's clock -------------------------------------------------------------------------------------
# Transactions read the server's time, and the local monotonic clock advances the estimate in between. Hosts
# with different clocks therefore agree, to within a round trip, on when a request was sent.

_SET = 10.0
"""Seconds the server's clock may gain between readings without a warning, as responses can be slow."""


class ServerClock(SystemClock):
    """The host's clocks, except that wall time follows the server once ``seen`` has been called."""

    def __init__(self) -> None:
        self._ahead: float | None = None
        self._last = 0.0, 0.0
        """The last server time, paired with the local boot clock, which keeps running during suspend."""

    def seen(self, server_now: float) -> None:
        """Record a fresh reading of the server's clock, and warn if the clock jumped forward."""
        then, here_then = self._last
        self._last = server_now, self.boot()
        forward = server_now - then - (self._last[1] - here_then)
        if self._ahead is not None and forward > _SET:
            logger.warning(
                "effectlog: the server's clock was set forward by %.0f s, so leases expire that much "
                "earlier: active runs may be taken over as after a crash. Slew the clock, don't step it",
                forward,
            )
        self._ahead = server_now - self.monotonic()

    def wall(self) -> float:
        return super().wall() if self._ahead is None else self.monotonic() + self._ahead


# --- The database's identity --------------------------------------------------------------------------------
# A physical copy, such as a staging server restored from a snapshot, has the same rows, names and identifiers
# as the original. Only the server's start time distinguishes the copy. A restart or failover also changes the
# start time, so a caller that finds a mismatch must compare fresh identities from both connections.


@dataclass(frozen=True)
class Database:
    """The identity of a database, made of facts that need no special privileges."""

    name: str
    oid: int
    runs: int | None
    """The oid of the ``runs`` table, compared if the role may not read the system identifier."""
    cluster: int | None
    """The server's system identifier, which its standbys and physical copies share."""
    started: float
    """The server's start time, as a Unix timestamp with microsecond precision."""

    def is_same(self, other: Database) -> bool:
        if (self.name, self.oid, self.started) != (other.name, other.oid, other.started):
            return False
        if self.cluster is None or other.cluster is None:
            return self.runs == other.runs
        return self.cluster == other.cluster

    def __str__(self) -> str:
        cluster = "" if self.cluster is None else f" with system identifier {self.cluster}"
        started = utc(self.started).isoformat(" ", "seconds")
        return f"the database {self.name!r} (oid {self.oid}) of the server{cluster}, started at {started}"


async def which_database(connection: Querying, sql: Mapping[str, str]) -> Database:
    """Query the database's identity in the current transaction. Missing privileges cause no error."""
    ((name, oid, runs, may_ask, started),) = await connection.fetch(sql["which_database"])
    cluster = (await connection.fetch(sql["which_cluster"]))[0][0] if may_ask else None
    return Database(name, oid, runs, cluster, started)
