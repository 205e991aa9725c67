"""Lets a call wait until its record is durable."""

from __future__ import annotations

import asyncio
import threading
import time
from contextvars import Context
from typing import Any

from effectlog._base.user_warnings import About

POLL = 0.05
"""Seconds between a waiting call's checks of the lease and of SQLite's write lock, if a commit is slow."""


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
        """Block this thread until the receipt is closed, for at most ``seconds`` or ``POLL``, if longer."""
        waiter = threading.Lock()
        waiter.acquire()
        self._waiters.append(waiter)
        if not self.over:
            waiter.acquire(timeout=max(seconds, POLL))

    def wake(self, waiter: asyncio.Future[None]) -> asyncio.Future[None]:
        """Return the future, which completes when the receipt is closed, or after about ``POLL`` seconds."""
        self._waiters.append(waiter)
        if self.over:
            waiter.set_result(None)
        else:
            _alarm.add(waiter)
        return waiter


class _Alarm(threading.local):
    """Wakes futures after about ``POLL`` seconds. They share timers; one each would be costly."""

    def __init__(self) -> None:
        self._waiters: list[asyncio.Future[None]] = []
        self._until = 0.0

    def add(self, waiter: asyncio.Future[None]) -> None:
        loop, now = waiter.get_loop(), time.monotonic()
        if now >= self._until or not self._waiters or self._waiters[0].get_loop() is not loop:
            self._waiters, self._until = [], now + POLL / 2
            loop.call_later(POLL, _wake_all, self._waiters, context=Context())  # Keeps no attempt alive.
        self._waiters.append(waiter)


def _wake_all(waiters: list[asyncio.Future[None]]) -> None:
    while waiters:
        if not (waiter := waiters.pop()).done():
            waiter.set_result(None)


_alarm = _Alarm()
