"""Shares one read between threads, so that a slow or unavailable store is queried only once."""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future
from typing import TYPE_CHECKING, Generic, TypeVar

from effectlog.errors import EffectLogError

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

RETRY = 1.0
"""Seconds before a failed read is retried, unless the caller requires a more recent result."""


class SharedRead(Generic[T]):
    """A cached, repeatable read with at most one query in progress."""

    def __init__(self, read: Callable[[], Future[T]]) -> None:
        self._read = read
        self._latest: Future[T] | None = None
        self._lock = threading.Lock()
        self.began_at = 0.0
        self.answered_at: float | None = None
        """When the last read succeeded, by ``time.monotonic``."""
        self.took = 0.0
        """The duration of the last successful read, in seconds."""

    def latest(self, fresh: float = 0.0) -> Future[T]:
        """Return the latest read if it is running or under ``fresh`` seconds old; else start a new read."""
        with self._lock:
            latest = self._latest
            if latest is None or (latest.done() and self._age() >= self._keeps(latest, fresh)):
                self.began_at = time.monotonic()
                latest = self._latest = _begun(self._read)
                latest.add_done_callback(self._note)
            return latest

    def _age(self) -> float:
        return time.monotonic() - self.began_at

    def _keeps(self, latest: Future[T], fresh: float) -> float:
        return min(fresh, RETRY) if latest.cancelled() or latest.exception() else fresh

    def _note(self, read: Future[T]) -> None:
        if not read.cancelled() and read.exception() is None:
            self.answered_at = time.monotonic()
            self.took = self.answered_at - self.began_at


def _begun(read: Callable[[], Future[T]]) -> Future[T]:
    try:
        return read()
    except EffectLogError as error:  # The log is closed.
        refused: Future[T] = Future()
        refused.set_exception(error)
        return refused
