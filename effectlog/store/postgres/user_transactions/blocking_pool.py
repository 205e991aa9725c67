"""Lends psycopg connections to transactional effects that are declared with ``def``.

The pool keeps libpq's connections, and wraps one in a new psycopg connection for each effect. So an effect's
row factory or adapters never reach the next effect, and a reference that it keeps can't write there.
"""

# ruff: noqa: SLF001 - a connection's limits are private, so that effects don't see them

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any, NoReturn
from weakref import WeakSet

import psycopg
from psycopg import pq
from psycopg.abc import PQGen
from psycopg.pq.abc import PGconn
from psycopg.rows import tuple_row

from effectlog._base.internals.forks import abandoned_in_child
from effectlog.errors import StoreClosed
from effectlog.store.caller_transactions import transaction_control_error
from effectlog.store.postgres.address import CONNECT_TIMEOUT
from effectlog.store.postgres.connection import EFFECT_APPLICATION, IDLE_LIFETIME, TimeoutCounter
from effectlog.store.postgres.driver_errors import is_crowded
from effectlog.store.postgres.pipeline import is_alive, libpq_options
from effectlog.store.postgres.pool import exhausted
from effectlog.store.postgres.standby import STANDBY_WAIT, WaitCancelledError
from effectlog.store.postgres.user_transactions.effect_transactions import LONGEST
from effectlog.store.postgres_url import PostgresUrl

_BEGIN = b"BEGIN ISOLATION LEVEL READ COMMITTED;"
_IDLE, _ACTIVE = pq.TransactionStatus.IDLE, pq.TransactionStatus.ACTIVE
_CLOSED = pq.PGconn.connect_start(b"?")  # libpq can't parse this, so it contacts no server.
_CLOSED.finish()


class EffectConnection(psycopg.Connection[Any]):
    """A connection whose waits have a deadline, and which refuses to end its transaction."""

    _deadline = math.inf
    _on_timeout: Callable[[], None]
    _reason: Callable[[], Exception | None] | None = None

    def commit(self) -> NoReturn:
        raise transaction_control_error()

    def rollback(self) -> NoReturn:
        raise transaction_control_error()

    def wait[T](self, gen: PQGen[T], *args: Any, **named: Any) -> T:
        """Wait for the server, as every operation of psycopg does through this method."""
        return super().wait(self._watched(gen), *args, **named)

    def _watched[T](self, steps: PQGen[T]) -> PQGen[T]:
        """Check the time before each step. psycopg takes a step at least ten times a second."""
        ready: Any = None
        interruption: Exception | None = None
        while True:
            if time.monotonic() > self._deadline:
                self._on_timeout()
                self.close()
                raise psycopg.OperationalError("the server has not responded in time")
            if self._reason is not None and (interruption := self._reason()) is not None:
                self._reason = None  # Like a cancellation it is raised once, so that the effect can clean up.
                self._cancel(interruption)
            try:
                awaited = steps.send(ready)
            except StopIteration as done:
                result: T = done.value
                break
            except psycopg.Error as error:
                if interruption is None:
                    raise
                raise interruption from error
            ready = yield awaited
        if interruption is not None:
            raise interruption
        return result

    def _cancel(self, interruption: Exception) -> None:
        """Cancel the statement in progress. Raise ``interruption`` if no response is left to wait for."""
        if self.pgconn.transaction_status != _ACTIVE:
            raise interruption
        try:
            self.cancel_safe(timeout=CONNECT_TIMEOUT)
        except psycopg.Error as error:
            self.close()
            raise interruption from error


class PsycopgLoan:
    """One effect's use of a connection. See ``BlockingLoan``."""

    def __init__(self, connection: EffectConnection, suspicion: TimeoutCounter) -> None:
        self.connection = connection
        connection.autocommit = True  # psycopg must not begin a second transaction after an effect's COMMIT.
        connection.prepare_threshold = None  # Neither the next effect nor a pooler knows the statements.
        connection._deadline = time.monotonic() + LONGEST
        connection._on_timeout = suspicion.record_timeout

    @property
    def is_idle(self) -> bool:
        return self.connection.pgconn.transaction_status == _IDLE

    @contextlib.contextmanager
    def time_limit(self, seconds: float) -> Iterator[None]:
        before = self.connection._deadline
        self.connection._deadline = min(before, time.monotonic() + seconds)
        try:
            yield
        finally:
            self.connection._deadline = before

    @contextlib.contextmanager
    def interrupt(self, reason: Callable[[], Exception | None]) -> Iterator[None]:
        """Cancel the block's current or next statement once ``reason`` returns an error, and raise that."""
        self.connection._reason = reason
        try:
            yield
        finally:
            self.connection._reason = None

    async def begin(self, settings: str) -> None:
        self.execute(_BEGIN + settings.encode())

    async def commit(self) -> None:
        sources: list[str | None] = []
        self.connection.add_notice_handler(lambda notice: sources.append(notice.source_function))
        self.execute(b"COMMIT;")
        if STANDBY_WAIT in sources:
            raise WaitCancelledError("the wait for the synchronous standby was cancelled")

    async def roll_back(self) -> None:
        self.execute(b"ROLLBACK")

    def refuse_unfinished(self) -> None:
        if self.connection.pgconn.transaction_status == _ACTIVE:
            # A generator of ``stream()`` that the effect left unfinished holds the connection's lock.
            raise psycopg.ProgrammingError("the effect has left a statement unfinished")

    def execute(self, statement: bytes) -> None:
        self.refuse_unfinished()
        psycopg.Cursor(self.connection, row_factory=tuple_row).execute(statement).close()

    def abandon(self) -> None:
        self.connection.close()

    def end(self) -> None:
        """Leave the effect's object closed, without closing libpq's connection."""
        self.connection.pgconn = _CLOSED


@dataclass(slots=True)
class _Idle:
    pgconn: PGconn
    since: float
    timeouts: int
    """The store's count of timeouts when the connection last worked."""


class BlockingPool:
    """A pool of up to ``size`` connections for all threads. The arguments are those of ``Pool``.

    ``check`` raises if a new connection is unusable. ``loop`` runs the timer that closes idle connections.
    """

    def __init__(
        self,
        url: PostgresUrl,
        suspicion: TimeoutCounter,
        loop: asyncio.AbstractEventLoop,
        *,
        size: int,
        patience: float,
        limit: float,
        pooled: bool,
        check: Callable[[Any], Awaitable[None]],
    ) -> None:
        self._url = url
        self._suspicion = suspicion
        self._size = size
        self._patience = patience
        self._limit = limit
        self._pooled = pooled
        self._check = check
        self._free = threading.Semaphore(size)
        self._lock = threading.Lock()
        self._idle: list[_Idle] = []
        self._lent: set[PGconn] = set()
        self._closed = False
        self._loop = loop
        loop.call_soon_threadsafe(self._close_unused)
        _pools.add(self)

    @contextlib.asynccontextmanager
    async def lend(self) -> AsyncIterator[PsycopgLoan]:
        """Lend a connection for at most ``LONGEST`` seconds. Blocks the thread and never suspends.

        Raises StoreError if no connection becomes free in time. Driver errors propagate.
        """
        if not self._free.acquire(timeout=min(self._patience, threading.TIMEOUT_MAX)):
            raise exhausted(self._url, self._size, self._patience)
        with contextlib.ExitStack() as stack:
            stack.callback(self._free.release)
            used = self._take_idle()
            loan = PsycopgLoan(self._connect() if used is None else EffectConnection(used), self._suspicion)
            self._lent.add(loan.connection.pgconn)
            stack.callback(self._give_back, loan)
            if used is None:
                with loan.time_limit(self._limit):
                    loan.execute(b"BEGIN")  # A failed check leaves it open, so the connection is not kept.
                    await self._check(loan.connection)
                    await loan.roll_back()
            yield loan

    def _take_idle(self) -> PGconn | None:
        """Return a connection that is likely to work, and close those that are not."""
        with self._lock:
            if self._closed:
                raise StoreClosed(f"{self._url.name} was closed, so the effect was not called")
            while self._idle:
                idle = self._idle.pop()
                if idle.timeouts == self._suspicion.raised and is_alive(idle.pgconn):
                    return idle.pgconn
                idle.pgconn.finish()
        return None

    def _connect(self) -> EffectConnection:
        try:
            return EffectConnection.connect(**libpq_options(self._url, EFFECT_APPLICATION))
        except psycopg.OperationalError as error:
            if is_crowded(error):
                self._suspicion.on_crowded()
            raise

    def _give_back(self, loan: PsycopgLoan) -> None:
        """Keep the connection if its session can be reset, and close it otherwise."""
        pgconn, clean = loan.connection.pgconn, False
        try:
            if loan.is_idle and not self._pooled:  # A pooler would pass the reset to any of its sessions.
                with loan.time_limit(self._limit):
                    loan.execute(b"DISCARD ALL")
            clean = loan.is_idle
        except psycopg.Error:
            pass
        finally:
            loan.end()
            with self._lock:
                if clean and not self._closed:
                    self._idle.append(_Idle(pgconn, time.monotonic(), self._suspicion.raised))
                else:
                    pgconn.finish()
                self._lent.discard(pgconn)

    def _close_unused(self) -> None:
        """Close connections that have been idle for long, because firewalls drop them without notice."""
        with self._lock:
            while self._idle and time.monotonic() - self._idle[0].since > IDLE_LIFETIME:
                self._idle.pop(0).pgconn.finish()
            if not self._closed:
                self._loop.call_later(IDLE_LIFETIME / 4, self._close_unused)

    def close(self) -> None:
        """Close the idle connections now, and each lent one when it is given back."""
        with self._lock:
            self._closed = True
            while self._idle:
                self._idle.pop().pgconn.finish()

    def abandon_in_child(self) -> None:
        """Cut a forked child off from the connections.

        Otherwise the child would roll its parent's transaction back when it leaves the effect, and would keep
        the transaction's locks after the parent's death. The descriptors stay open, because libpq owns them.
        """
        self._free, self._lock, self._closed = threading.Semaphore(self._size), threading.Lock(), True
        with open(os.devnull, "rb") as nothing:  # noqa: PTH123
            for pgconn in (*self._lent, *(idle.pgconn for idle in self._idle)):
                with contextlib.suppress(psycopg.Error):  # It is closed.
                    os.dup2(nothing.fileno(), pgconn.socket, inheritable=False)
        _pools.discard(self)


_pools: WeakSet[BlockingPool] = abandoned_in_child(BlockingPool.abandon_in_child)
