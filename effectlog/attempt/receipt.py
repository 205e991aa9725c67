"""Lets a call wait until its record is durable."""

from __future__ import annotations

import asyncio
import threading
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from effectlog.user_warnings import About


class Receipt:
    """Tracks one record that was submitted to the engine. Any thread or loop may wait for it."""

    __slots__ = ("_waiters", "about", "over", "stored", "what")

    def __init__(self, what: str, about: About) -> None:
        self.what = what
        """Names the record for a warning, which points to ``about``."""
        self.about = about
        self.over = False
        """Whether the engine has committed the record or has given up."""
        self.stored = False
        self._waiters: list[Any] = []

    def close(self, *, stored: bool) -> list[asyncio.Future[Any]]:
        """Wake the waiting threads. Return the waiting futures, which the engine wakes in one go."""
        self.stored = stored
        self.over = True  # Set before the waiters are read, so that a new waiter sees one or the other.
        futures = []
        for waiter in self._waiters.copy():
            if isinstance(waiter, asyncio.Future):
                futures.append(waiter)
            else:
                waiter.release()
        return futures

    def block(self, seconds: float) -> None:
        """Block this thread until the receipt is closed, for at most this long."""
        waiter = threading.Lock()
        waiter.acquire()
        self._waiters.append(waiter)
        if not self.over:
            waiter.acquire(timeout=seconds)

    async def wait(self, waiter: asyncio.Future[None], seconds: float) -> None:
        """Like ``block``, but await ``waiter``."""
        self._waiters.append(waiter)
        if not self.over:
            timer = waiter.get_loop().call_later(seconds, _wake, waiter)
            try:
                await waiter
            finally:
                timer.cancel()


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
