"""Keeps the *liveness session*: the connection that holds owners' locks and receives notifications.

The session begins with the process's first owner or waiter, is pinged regularly and reconnects with
backoff. After connecting, the session retakes the owners' advisory locks before it reports ``up``. While
``up`` is true, this process is known to have held its locks within the last few seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import random
import time
from collections.abc import Awaitable, Callable

from effectlog.store.postgres.connection import IDLE_LIFETIME, Connection, abandon, time_limit
from effectlog.store.postgres.driver_errors import is_lost

logger = logging.getLogger("effectlog")

PING = 1.0
"""Seconds between pings, far below the grace period. A ping times out after twice this interval."""
_FIRST_PAUSE, _LONGEST_PAUSE = 0.05, 1.0
_WARN_AFTER, _WARN_EVERY = 5.0, 60.0
"""Seconds without a session before the first warning is logged, and between later warnings."""


class Session:
    """Keeps one connection open, and receives the notifications of other processes over it.

    Args:
        connect: opens a connection.
        channel: the LISTEN/NOTIFY channel.
        needed: whether the process has owners. If not, the session ends a minute after the last ``start``.
        on_open: called with each new connection before the session reports ``up``.
        on_loss: called when an established connection breaks or stops responding.
        on_news: called with each payload, and with "" after connecting in case notifications were missed.
        described: formats an error for the log, with the server's address and without the password.
    """

    def __init__(
        self,
        connect: Callable[[], Awaitable[Connection]],
        *,
        channel: str,
        needed: Callable[[], bool],
        on_open: Callable[[Connection], Awaitable[None]],
        on_loss: Callable[[], None],
        on_news: Callable[[str], None],
        described: Callable[[BaseException], str],
    ) -> None:
        self._connect = connect
        self._channel = channel
        self._needed = needed
        self._keep_until = 0.0
        self._on_open = on_open
        self._on_loss = on_loss
        self._on_news = on_news
        self._outage = _Outage(described)
        self._connection: Connection | None = None
        self._task: asyncio.Task[None] | None = None
        self._context = contextvars.copy_context()  # Keeps the pings out of the first user's traces.
        self._using = asyncio.Lock()
        self._up = asyncio.Event()
        self._wake = asyncio.Event()
        self.attempts = self.opened = 0
        """How many times the session tried to connect, and how many times it succeeded."""

    @property
    def up(self) -> bool:
        """Whether the connection responded recently and holds all of this process's owner locks."""
        return self._up.is_set()

    async def wait_up(self, seconds: float) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._up.wait()
        return self.up

    def start(self) -> None:
        self._keep_until = time.monotonic() + IDLE_LIFETIME
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._keep(), context=self._context.copy())

    def _is_wanted(self) -> bool:
        return self._needed() or time.monotonic() < self._keep_until

    async def close(self) -> None:
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait({task})
        self._drop_connection()

    async def run[T](self, use: Callable[[Connection], Awaitable[T]], *, limit: float = PING * 2) -> T:
        """Run a short operation on the connection. Raise ConnectionError if the session is down."""
        async with self._using:
            connection = self._connection
            if connection is None or not self.up:
                raise ConnectionError("the session is reconnecting")
            with time_limit(connection, limit):
                return await use(connection)

    async def _keep(self) -> None:
        pause = _FIRST_PAUSE
        while self._is_wanted():
            try:
                await self._open()
                pause = _FIRST_PAUSE
                await self._watch()
            except Exception as error:
                logger.debug("effectlog: reconnecting the PostgreSQL session: %s", type(error).__name__)
                self._outage.record_failure(error)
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
        self._on_news("")  # Notifications may have been missed while disconnected.

    async def _watch(self) -> None:
        while self._is_wanted():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PING):
                    await self._wake.wait()
            self._wake.clear()
            try:
                await self.run(_ping)
            except Exception:
                self._on_loss()
                raise

    def _drop_connection(self) -> None:
        self._up.clear()
        connection, self._connection = self._connection, None
        if connection is not None:
            abandon(connection)

    def _on_end(self, *_: object) -> None:
        self._up.clear()
        self._wake.set()

    def _on_notification(self, _connection: object, _pid: int, _channel: str, payload: str) -> None:
        self._on_news(payload)


class _Outage:
    """Logs how long the session has been down, since the process starts no work during that time."""

    def __init__(self, described: Callable[[BaseException], str]) -> None:
        self._described = described
        self._since: float | None = None
        self._warn_at = 0.0

    def record_failure(self, error: BaseException) -> None:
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
