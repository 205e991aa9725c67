"""Detects dead run owners on PostgreSQL: each live owner's session holds an advisory lock.

A free lock alone doesn't prove an owner dead, because sessions drop and servers restart. On the same host,
the operating system must confirm that the owner's process has exited. For an owner on another host, the lock
must stay free for the grace period, in which a live owner would retake it. A lock last taken before the
server's restart proves nothing. An owner that isn't proven dead keeps its runs until their leases expire.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import os
import random
import re
import secrets
import sys
import time
from functools import cache
from itertools import islice
from operator import methodcaller
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from effectlog.errors import StoreError
from effectlog.store.postgres.connection import (
    IDLE_LIFETIME,
    LOCK_TIMEOUT,
    SESSION_APPLICATION,
    abandon,
    filled,
    is_lost,
    sqlstate,
    time_limit,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Mapping

    from effectlog.store.postgres.connection import Connection

logger = logging.getLogger("effectlog")
T = TypeVar("T")

# --- The liveness session -----------------------------------------------------------------------------------
# The session begins with the process's first owner or waiter, is pinged regularly and reconnects with
# backoff. After connecting, the session retakes the owners' advisory locks before it reports ``up``. While
# ``up`` is true, this process is known to have held its locks within the last few seconds.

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
        """Wait at most ``seconds`` for the session to be up, and return whether it is."""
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


# --- Owner locks --------------------------------------------------------------------------------------------

_WAIT_UP = 5.0
_LOOK_AGAIN = 0.2
"""Seconds to cache the result of a liveness check, because a worker on alert checks constantly."""
_HIDDEN = "?"
_OVER = frozenset("ZX")


class PostgresLiveness:
    """Holds the advisory locks of this process's owners, and detects which other owners are dead.

    Args:
        grace: seconds that the lock of an owner on another host must be free before the owner counts as dead.
        read, write: run one statement on the store's own connections.
    """

    def __init__(
        self,
        sql: Mapping[str, str],
        *,
        grace: float,
        read: Callable[..., Awaitable[list[Any]]],
        write: Callable[..., Awaitable[None]],
    ) -> None:
        self._sql = sql
        self._grace = grace
        self._read = read
        self._write = write
        self._held: set[str] = set()
        self._taken: dict[str, int] = {}
        """Maps each owner whose lock the current session holds to the key of that lock."""
        self._free_since: dict[tuple[str, float], float] = {}
        self._processes: dict[str, tuple[int, str]] = {}
        """The processes of other owners on this host, whose exit can be detected without a query."""
        self.neighbours = Neighbours()
        self._last_look = (0.0, frozenset[str](), frozenset[str]())
        self._last_session: tuple[int, float] | None = None
        self.session: Session | None = None
        """The liveness session, or None behind a transaction pooler, which can't keep a session."""
        self.advice = ""
        """The message that ``hold`` logs if there is no liveness session."""

    @property
    def holds(self) -> bool:
        """Whether this process has owners whose locks must be held before an effect may start."""
        return self.session is not None and bool(self._held)

    async def hold(self, owner: str) -> None:
        """Take the owner's lock. Raise StoreError if no session is available within five seconds."""
        if self.session is None:
            if self.advice:
                logger.info("effectlog: %s", self.advice)
            return None
        self._held.add(owner)
        self.session.start()
        until = time.monotonic() + _WAIT_UP
        while await self.session.wait_up(until - time.monotonic()):
            if owner in self._taken:
                return None  # The session took the lock while it was connecting.
            try:
                return await self.session.run(lambda connection: self._take(connection, owner))
            except Exception as error:
                if not is_lost(error) and not (sqlstate(error) == LOCK_TIMEOUT and time.monotonic() < until):
                    self._held.discard(owner)
                    raise StoreError(
                        f"the owner {owner} can't be recorded: {error}",
                        transient=sqlstate(error) == LOCK_TIMEOUT,
                    ) from error
            await asyncio.sleep(0)  # A closed connection fails at once, before the session can hear of it.
        self._held.discard(owner)
        raise StoreError(
            f"no PostgreSQL session could be kept open for {_WAIT_UP:g} s to show that {owner} is alive; the "
            f"server needs a free connection for it",
            transient=True,
        )

    async def drop(self, owner: str) -> None:
        if self.session is None or owner not in self._held:
            return
        self._held.discard(owner)
        unlock = filled(self._sql["drop_owner"], self._taken.pop(owner, 0))
        steps = self._sql["without_waits"], unlock, filled(self._sql["remove_owner"], owner)
        try:
            await self.session.run(methodcaller("execute", ";".join(steps)))
        except Exception:  # The lock is free by now, even if the session has broken.
            await self._write("remove_owner", owner)

    async def take_again(self, connection: Connection) -> None:
        """Retake every owner's lock on a new session, first terminating the old session if it remains."""
        facts = await connection.fetchrow(self._sql["session_facts"], SESSION_APPLICATION)
        if self._last_session is not None:
            await connection.execute(filled(self._sql["end_old_session"], *self._last_session))
        self._last_session = (facts[0], facts[1])
        self._taken.clear()
        for owner in sorted(self._held):
            await self._take(connection, owner)

    async def _take(self, connection: Connection, owner: str) -> None:
        """Take an advisory lock with a new random key, and store the key in the owner's row.

        Keys aren't reused, because any connected role can see them and take the lock after a disconnect.
        """
        if owner in self._taken:
            return
        key = secrets.randbits(63)
        hold = filled(self._sql["hold_owner"], key)
        greet = filled(self._sql["greet"], f"{_greeting()}{os.getpid()}")
        save = filled(self._sql["save_owner"], owner, key, *_this_process())
        try:
            await connection.execute(f"{greet}; {hold}; {save}")
        except Exception as error:
            if is_lost(error) or sqlstate(error) == LOCK_TIMEOUT:
                raise
            await connection.execute(f"ROLLBACK; {hold}; {save}")  # The greeting is only a hint.
        self._taken[owner] = key

    def close(self) -> None:
        """Forget the closed session and its owners. Their remaining leases are left to expire."""
        self.session = None
        self.neighbours.close()
        self._held.clear()
        self._taken.clear()

    async def dead(self, owners: frozenset[str], *, rebooted: bool = False) -> frozenset[str]:
        """Return the subset of ``owners`` that is known to be dead.

        ``rebooted`` is ignored, because leases use the server's clock, which stays valid across reboots.
        """
        del rebooted
        others = owners - self._held
        if self.session is None or not others:
            return frozenset()
        now = time.monotonic()
        looked_at, asked, dead_then = self._last_look
        if others <= asked and now - looked_at < _LOOK_AGAIN and not self._has_ended(others - dead_then):
            return dead_then & others
        dead = await self._look(others)
        self._last_look = (now, others, dead)
        return dead

    def _has_ended(self, owners: frozenset[str]) -> bool:
        """Whether any of these owners ran on this host and has exited, so that its lock will be free."""
        asked = (self._processes[owner] for owner in owners if owner in self._processes)
        return any(process_start(pid) not in (start, _HIDDEN) for pid, start in asked)

    async def _look(self, others: frozenset[str]) -> frozenset[str]:
        found = await self._read("look_at_owners", sorted(others))
        now = time.monotonic()
        here = _this_process()[0]
        self._processes = {row[0]: (row[2], row[3]) for row in found if here and row[1] == here}
        rows = [row for row in found if row[5]]
        free = {(row[0], row[4]): self._free_since.get((row[0], row[4]), now) for row in rows}
        self._free_since = {
            key: since for key, since in self._free_since.items() if key[0] not in others
        } | free
        return frozenset(
            row[0] for row in rows if self._is_dead(row[1], row[2], row[3], now - free[row[0], row[4]])
        )

    def _is_dead(self, host: str, pid: int, start: str, free_for: float) -> bool:
        here = _this_process()[0]
        if host and host == here:
            return process_start(pid) not in (start, _HIDDEN)
        return free_for >= self._grace

    async def forget(self, owner: str) -> None:
        if self.session is not None:
            # The row is kept if its lock is held, because the owner is then alive after all.
            await self._write("forget_owner", owner)


# --- Processes on this host ---------------------------------------------------------------------------------

EXIT_INTERVAL = 0.02
"""Seconds between checks of a process whose exit the kernel can't report."""
_UNLOCKS_IN = 0.003
"""Seconds in which the server usually frees a dead process's lock. An earlier check would be wasted."""
_HEAD_START = 0.04
"""Seconds between two workers' answers to an exit. If all answered at once, they would slow each other."""
_PIDFD_OPEN = 434
_PID = re.compile(r"[1-9][0-9]{0,7}")


class Neighbours:
    """Calls its listeners when an owner's process on this host exits. That costs the server nothing."""

    def __init__(self) -> None:
        self.listeners: set[Callable[[], None]] = set()
        self._polling = False
        self.workers: list[str] = []
        """The process ids of the workers on this host, which answer an exit in that order."""
        self._pids: dict[int, int | None] = {}
        """Each process, with a descriptor that becomes readable at its exit if the system gives one."""

    def greeted(self, payload: str) -> bool:
        """Whether the notification is a new owner's. If so, watch its process."""
        if payload.startswith(_greeting()):
            self.watch([payload.removeprefix(_greeting())])
        return payload.startswith("@")

    def watch(self, pids: Iterable[str]) -> None:
        others = {int(pid) for pid in pids if _PID.fullmatch(pid)} - {os.getpid(), *self._pids}
        for pid in others if self.listeners and this_host() else ():
            self._pids[pid] = descriptor = _pidfd(pid)
            if descriptor is not None:
                asyncio.get_running_loop().add_reader(descriptor, self._exited, pid)
            elif not self._polling:
                self._poll()

    def close(self) -> None:
        self.listeners.clear()
        self._polling = False
        for pid in list(self._pids):
            self._exited(pid)

    def _poll(self) -> None:
        for pid in [pid for pid, descriptor in self._pids.items() if descriptor is None]:
            # The link is much cheaper to read than the status, but only for the same user's processes.
            if not os.access(f"/proc/{pid}/root", os.F_OK) and process_start(pid) is None:
                self._exited(pid)
        self._polling = None in self._pids.values()
        if self._polling:
            asyncio.get_running_loop().call_later(EXIT_INTERVAL, self._poll)

    def _exited(self, pid: int) -> None:
        if (descriptor := self._pids.pop(pid)) is not None:
            asyncio.get_running_loop().remove_reader(descriptor)
            os.close(descriptor)
        for listener in self.listeners.copy():
            self.call_in_turn(listener)

    def call_in_turn(self, listener: Callable[[], None]) -> None:
        before = (pid for pid in self._pids if pid < os.getpid() and str(pid) in self.workers)
        ahead = len(list(islice(filter(_can_answer, before), 2)))
        asyncio.get_running_loop().call_later(_UNLOCKS_IN + ahead * _HEAD_START, listener)


def _can_answer(pid: int) -> bool:
    """Whether the process is neither suspended nor over."""
    fields = _stat(Path(f"/proc/{pid}/stat"))
    return fields is not None and fields[0] not in {*_OVER, "T", "t"}


def _pidfd(pid: int) -> int | None:
    """Call Linux's pidfd_open, which ``os`` lacks in many builds of Python. Old kernels refuse it."""
    try:
        import ctypes  # noqa: PLC0415 - only a worker with neighbours needs it

        descriptor: int = ctypes.CDLL(None).syscall(*map(ctypes.c_long, (_PIDFD_OPEN, pid, 0)))
    except (ImportError, OSError):
        return None
    return descriptor if descriptor >= 0 else None


def _greeting() -> str:
    return f"@{this_host()}:"


def _this_process() -> tuple[str, int, str]:
    pid = os.getpid()
    return this_host(), pid, process_start(pid) or ""


@cache
def this_host() -> str:
    """Return an id for this boot and pid namespace, within which pids are comparable; empty if unknown."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        return f"{boot}/{Path('/proc/self/ns/pid').readlink()}"
    except OSError:
        return ""


def process_start(pid: int) -> str | None:
    """Return the process's start time in ticks since boot, or None if it has exited or is a zombie."""
    fields = _stat(Path(f"/proc/{pid}/stat"))
    if fields is None:
        return _HIDDEN if _exists(pid) else None
    if fields[0] in _OVER and not _has_live_thread(pid):
        return None
    return fields[19]


def _exists(pid: int) -> bool:
    """Whether the process exists, even if ``/proc`` hides other users' processes."""
    if sys.platform == "win32":
        return True  # On Windows, signal 0 would send Ctrl-C.
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except OSError:
        return True
    return True


def _has_live_thread(pid: int) -> bool:
    """Whether any thread still runs. A process looks like a zombie as soon as its main thread exits."""
    try:
        stats = [_stat(thread / "stat") for thread in Path(f"/proc/{pid}/task").iterdir()]
    except (FileNotFoundError, ProcessLookupError, PermissionError):  # Its parent may have just reaped it.
        return False
    return any(fields is not None and fields[0] not in _OVER for fields in stats)


def _stat(file: Path) -> list[str] | None:
    """Return the stat fields after the command name, which may contain any character (see proc(5))."""
    try:
        text = file.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    return text.rpartition(")")[2].split()
