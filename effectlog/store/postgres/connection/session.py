"""Maintains the liveness session, a connection that holds owner locks and listens for changes.

While the store is open, the session is pinged regularly and reconnects with backoff. After connecting, the
session retakes the owners' advisory locks before it reports ``up``. While ``up`` is true, this process is
known to have held its locks within the last few seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import random
import time
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakSet

from effectlog.store.postgres.connection.errors import is_lost
from effectlog.store.postgres.connection.pool import abandon, time_limit

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from effectlog.store.postgres.connection.pool import Connection

logger = logging.getLogger("effectlog")
T = TypeVar("T")

PING = 1.0
"""Seconds between pings, far below the grace period. A ping times out after twice this interval."""
_FIRST_PAUSE, _LONGEST_PAUSE = 0.05, 1.0
_WARN_AFTER, _WARN_EVERY = 5.0, 60.0
"""Seconds without a session before the first warning is logged, and between later warnings."""

_sessions: WeakSet[Session] = WeakSet()


def _abandon_all() -> None:
    for session in list(_sessions):
        session.abandon_in_child()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_abandon_all)


class Session:
    """Keeps one connection open, and exchanges change notifications with other processes over it.

    Args:
        connect: opens a connection.
        channel: the LISTEN/NOTIFY channel.
        token: identifies this process in notifications, so that it can ignore its own.
        notify: the SQL statement that sends a notification.
        on_open: called with each new connection before the session reports ``up``.
        on_loss: called when an established connection breaks or stops responding.
        on_news: called on a notification, and after connecting in case notifications were missed.
        described: formats an error for the log, with the server's address and without the password.
    """

    def __init__(
        self,
        connect: Callable[[], Awaitable[Connection]],
        *,
        channel: str,
        token: str,
        notify: str,
        on_open: Callable[[Connection], Awaitable[None]],
        on_loss: Callable[[], None],
        on_news: Callable[[], None],
        described: Callable[[BaseException], str],
    ) -> None:
        self._connect = connect
        self._channel = channel
        self._token = token
        self._notify = notify
        self._on_open = on_open
        self._on_loss = on_loss
        self._on_news = on_news
        self._outage = _Outage(described)
        self._connection: Connection | None = None
        self._task: asyncio.Task[None] | None = None
        self._using = asyncio.Lock()
        self._up = asyncio.Event()
        self._wake = asyncio.Event()
        self._pending = False
        self.attempts = self.opened = 0
        """How many times the session tried to connect, and how many times it succeeded."""
        _sessions.add(self)

    @property
    def up(self) -> bool:
        """Whether the connection responded recently and holds all of this process's owner locks."""
        return self._up.is_set()

    async def wait_up(self, seconds: float) -> bool:
        """Wait at most ``seconds`` for the session to be up, and return whether it is."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._up.wait()
        return self.up

    def start(self) -> None:
        self._task = asyncio.ensure_future(self._keep())

    async def close(self) -> None:
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait({task})
        self._drop_connection()

    def abandon_in_child(self) -> None:
        """Close the socket in a forked child, where it would make a dead parent appear alive."""
        transport: Any = getattr(self._connection, "_transport", None)
        socket = transport.get_extra_info("socket") if transport is not None else None
        if socket is not None:
            with contextlib.suppress(OSError):
                os.close(socket.fileno())

    def announce(self) -> None:
        """Schedule a change notification to other processes. It may be lost if the server is down."""
        self._pending = True
        self._wake.set()

    async def run(self, use: Callable[[Connection], Awaitable[T]], *, limit: float = PING * 2) -> T:
        """Run a short operation on the connection. Raise ConnectionError if the session is down."""
        async with self._using:
            connection = self._connection
            if connection is None or not self.up:
                raise ConnectionError("the session is reconnecting")
            with time_limit(connection, limit):
                return await use(connection)

    async def _keep(self) -> None:
        pause = _FIRST_PAUSE
        while True:
            try:
                await self._open()
                pause = _FIRST_PAUSE
                await self._watch()
            except Exception as error:
                logger.debug("effectlog: reconnecting the PostgreSQL session: %s", type(error).__name__)
                self._outage.goes_on(error)
            finally:
                self._drop_connection()
            await asyncio.sleep(pause * random.uniform(0.5, 1.0))  # noqa: S311 - only jitter
            pause = min(pause * 2, _LONGEST_PAUSE)

    async def _open(self) -> None:
        self.attempts += 1
        connection = self._connection = await self._connect()
        self.opened += 1
        connection.add_termination_listener(self._on_end)
        with time_limit(connection, PING * 4):
            await connection.add_listener(self._channel, self._on_notification)
            await self._on_open(connection)
        self._up.set()
        self._outage.ends()
        self._on_news()  # Notifications may have been missed while disconnected.

    async def _watch(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PING):
                    await self._wake.wait()
            self._wake.clear()
            pending, self._pending = self._pending, False
            try:
                await self.run(self._send_notification if pending else _ping, limit=PING * 2)
            except Exception:
                self._on_loss()
                raise

    async def _send_notification(self, connection: Connection) -> None:
        await connection.fetch(self._notify, self._channel, self._token)

    def _drop_connection(self) -> None:
        self._up.clear()
        connection, self._connection = self._connection, None
        if connection is not None:
            abandon(connection)

    def _on_end(self, *_: object) -> None:
        self._up.clear()
        self._wake.set()

    def _on_notification(self, _connection: object, _pid: int, _channel: str, payload: object) -> None:
        if payload != self._token:
            self._on_news()


class _Outage:
    """Logs how long the session has been down, since the process starts no work during that time."""

    def __init__(self, described: Callable[[BaseException], str]) -> None:
        self._described = described
        self._since: float | None = None
        self._warn_at = 0.0

    def goes_on(self, error: BaseException) -> None:
        now = time.monotonic()
        if self._since is None:
            self._since, self._warn_at = now, now + _WARN_AFTER
        elif now >= self._warn_at and not is_lost(error):  # An unreachable server is logged elsewhere.
            self._warn_at = now + _WARN_EVERY
            logger.warning(
                "effectlog: the session that shows this process is alive has been down for %.0f s, so the "
                "process claims no run and starts no effect: %s. The session needs a free connection on "
                "the server",
                now - self._since,
                self._described(error),
            )

    def ends(self) -> None:
        now = time.monotonic()
        if self._since is not None and now - self._since > _WARN_AFTER:
            logger.info("effectlog: the session reconnected after %.0f s", now - self._since)
        self._since = None


async def _ping(connection: Connection) -> None:
    await connection.execute("SELECT")
