"""Detects dead run owners on PostgreSQL: each live owner's session holds an advisory lock.

A free lock alone doesn't prove an owner dead, because sessions drop and servers restart. On the same host,
the operating system must confirm that the owner's process has exited. For an owner on another host, the lock
must stay free for the grace period, in which a live owner would retake it. A lock last taken before the
server's restart proves nothing. An owner that isn't proven dead keeps its runs until their leases expire.
"""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import sys
import time
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from effectlog.errors import StoreError
from effectlog.store.postgres.connection.errors import is_lost

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from effectlog.store.postgres.connection.pool import Connection
    from effectlog.store.postgres.connection.session import Session

logger = logging.getLogger("effectlog")

_WAIT_UP = 5.0
_LOOK_AGAIN = 0.2
"""Seconds to cache the result of a liveness check, because every worker checks constantly."""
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
        self._neighbours: dict[str, tuple[int, str]] = {}
        """The processes of other owners on this host, whose exit can be detected without a query."""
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
        until = time.monotonic() + _WAIT_UP
        while await self.session.wait_up(until - time.monotonic()):
            if owner in self._taken:
                return None  # The session took the lock while it was connecting.
            try:
                return await self.session.run(lambda connection: self._take(connection, owner))
            except Exception as error:
                if not is_lost(error):
                    self._held.discard(owner)
                    raise StoreError(
                        f"the owner {owner} can't be recorded: {error}", transient=False
                    ) from error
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
        key = self._taken.pop(owner, None)
        await self._write("remove_owner", owner)
        with contextlib.suppress(Exception):  # A broken session has already released the lock.
            await self.session.run(lambda connection: connection.fetch(self._sql["drop_owner"], key))

    async def take_again(self, connection: Connection) -> None:
        """Retake every owner's lock on a new session, first terminating the old session if it remains."""
        if self._last_session is not None:
            await connection.fetch(self._sql["end_old_session"], *self._last_session)
        facts = await connection.fetchrow(self._sql["session_facts"])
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
        await connection.fetch(self._sql["hold_owner"], key)
        await connection.fetch(self._sql["save_owner"], owner, key, *_this_process())
        self._taken[owner] = key

    def close(self) -> None:
        """Forget the closed session and its owners. Their remaining leases are left to expire."""
        self.session = None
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
        asked = (self._neighbours[owner] for owner in owners if owner in self._neighbours)
        return any(process_start(pid) not in (start, _HIDDEN) for pid, start in asked)

    async def _look(self, others: frozenset[str]) -> frozenset[str]:
        found = await self._read("look_at_owners", sorted(others))
        now = time.monotonic()
        here = _this_process()[0]
        self._neighbours = {row[0]: (row[2], row[3]) for row in found if here and row[1] == here}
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


def _this_process() -> tuple[str, int, str]:
    pid = os.getpid()
    return _host(), pid, process_start(pid) or ""


@cache
def _host() -> str:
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
    stats = (_stat(file) for file in Path(f"/proc/{pid}/task").glob("*/stat"))
    return any(fields is not None and fields[0] not in _OVER for fields in stats)


def _stat(file: Path) -> list[str] | None:
    """Return the stat fields after the command name, which may contain any character (see proc(5))."""
    try:
        text = file.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    return text.rpartition(")")[2].split()
