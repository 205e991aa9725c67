"""Detects dead run owners on PostgreSQL: each live owner's session holds an advisory lock.

A free lock alone doesn't prove an owner dead, because sessions drop and servers restart. On the same host,
the operating system must confirm that the owner's process has exited. For an owner on another host, the lock
must stay free for the grace period, in which a live owner would retake it. A lock last taken before the
server's restart proves nothing. An owner that isn't proven dead keeps its runs until their leases expire.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping
from operator import methodcaller
from typing import Any

from effectlog.errors import StoreError
from effectlog.store.postgres.connection import SESSION_APPLICATION, Connection, filled
from effectlog.store.postgres.driver_errors import LOCK_TIMEOUT, is_lost, sqlstate
from effectlog.store.postgres.host_processes import HIDDEN, Neighbours, greeting, process_start, this_process
from effectlog.store.postgres.session import Session

logger = logging.getLogger("effectlog")

_WAIT_UP = 5.0
_LOOK_AGAIN = 0.2
"""Seconds to cache the result of a liveness check, because a worker on alert checks constantly."""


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
        greet = filled(self._sql["greet"], f"{greeting()}{os.getpid()}")
        save = filled(self._sql["save_owner"], owner, key, *this_process())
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

    async def _lock_is_free(self, owner: str) -> bool:
        """For ``check-store``: whether a worker on another host would find the owner's lock free."""
        return any(row[5] for row in await self._read("look_at_owners", [owner]))

    def _has_ended(self, owners: frozenset[str]) -> bool:
        """Whether any of these owners ran on this host and has exited, so that its lock will be free."""
        asked = (self._processes[owner] for owner in owners if owner in self._processes)
        return any(process_start(pid) not in (start, HIDDEN) for pid, start in asked)

    async def _look(self, others: frozenset[str]) -> frozenset[str]:
        found = await self._read("look_at_owners", sorted(others))
        now = time.monotonic()
        here = this_process()[0]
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
        here = this_process()[0]
        if host and host == here:
            return process_start(pid) not in (start, HIDDEN)
        return free_for >= self._grace

    async def forget(self, owner: str) -> None:
        if self.session is not None:
            # The row is kept if its lock is held, because the owner is then alive after all.
            await self._write("forget_owner", owner)
