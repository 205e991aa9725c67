"""Runs submitted functions in order on the one thread that uses a SQLite connection.

A whole batch is submitted as one function, so a cancelled caller can't leave a transaction open.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from functools import partial
from operator import methodcaller
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from effectlog.store.sqlite.file.fork_guard import at_work

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable

T = TypeVar("T")
Calls: TypeAlias = "SimpleQueue[Callable[[sqlite3.Connection], object] | None]"
"""The queue of functions to call with the connection. A None entry stops the thread."""


class ConnectionThread:
    """A thread that uses and finally closes a connection opened with ``check_same_thread=False``.

    The thread is a daemon, so that an unclosed ``EffectLog`` doesn't prevent the process from exiting.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._calls: Calls = SimpleQueue()
        self._connection = connection
        # The thread has no reference to this object, so an unclosed instance can be garbage-collected.
        self._thread = threading.Thread(
            target=_serve, args=(connection, self._calls), name="effectlog-sqlite", daemon=True
        )
        self._thread.start()

    def __del__(self) -> None:
        self._calls.put(None)

    @property
    def in_transaction(self) -> bool:
        return self._connection.in_transaction

    async def call(self, function: Callable[..., T], *args: Any) -> T:
        """Return ``function(connection, *args)``. The function runs even if the caller is cancelled."""
        answer: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._calls.put(partial(_call_and_resolve, answer, function, args))
        return await answer

    def hand_over(self, function: Callable[[sqlite3.Connection], object]) -> None:
        """Queue the function and return immediately. Thread-safe. The function must not raise."""
        self._calls.put(function)

    async def close(self) -> None:
        """Close the connection once the queued functions have run, and stop the thread."""
        try:
            # Look the method up by name, because a tracing library may have wrapped the connection.
            await self.call(methodcaller("close"))
        finally:
            self._calls.put(None)
            # Wait for the thread to exit: a thread that outlives close() would look like a leak.
            self._thread.join(1.0)


def _serve(connection: sqlite3.Connection, calls: Calls) -> None:
    with contextlib.closing(connection):
        while (function := calls.get()) is not None:
            function(connection)
            del function  # Don't keep the caller's objects alive while the thread is idle.


def _call_and_resolve(
    answer: asyncio.Future[T],
    function: Callable[..., T],
    args: tuple[Any, ...],
    connection: sqlite3.Connection,
) -> None:
    try:
        result = at_work(function, connection, *args)
    except BaseException as error:
        if isinstance(error, StopIteration):  # Futures refuse StopIteration; the caller would hang.
            error = RuntimeError(f"StopIteration was raised on the SQLite thread: {error}")
        _settle_soon(answer, answer.set_exception, error)
    else:
        _settle_soon(answer, answer.set_result, result)


def _settle_soon(answer: asyncio.Future[T], settle: Callable[[Any], None], value: object) -> None:
    def settle_if_awaited() -> None:
        if not answer.done():
            settle(value)

    with contextlib.suppress(RuntimeError):  # The loop is closed, so no caller awaits the result.
        answer.get_loop().call_soon_threadsafe(settle_if_awaited)
