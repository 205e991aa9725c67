"""Tracks the stores that are open in this process and reads their backlog for the gauges."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from effectlog._base.model import Failing
from effectlog.errors import EffectLogError
from effectlog.store.optional_reads import OptionalReads
from effectlog.store.protocol import Backlog, Store
from effectlog.store.rows import MarkRow
from effectlog.store.rules.approvals import is_open
from effectlog.store.rules.rate_limits import is_down

type Call = Callable[[Coroutine[Any, Any, Any]], "Future[Any]"]
"""A function that schedules a coroutine on the engine's event loop."""

PATIENCE = 2.0
"""Seconds to wait for a store read. After this timeout the gauge reports no value."""
SHARE = 0.01
"""The fraction of time to spend on a read. Slow reads, such as of all waiting runs, repeat less often."""
_MAX_CACHE_AGE = 60.0
"""The longest time to cache a read, in seconds. A read may have been slow because of a temporary problem."""
_RETRY = 1.0
"""Seconds before a failed read is retried, unless the caller requires a more recent result."""


_open: list[OpenStore] = []


def watch(store: Store, call: Call) -> None:
    _open.append(OpenStore(store, call))


def unwatch(store: Store) -> None:
    _open[:] = [one for one in _open if one.store is not store]


def watched() -> Sequence[OpenStore]:
    return tuple(_open)


class Questions(Struct, frozen=True):
    """The number of open approval questions, and the age of the oldest in seconds."""

    count: int
    oldest: float


class OpenStore:
    """An open store whose backlog reads are cached and shared by all metric readers."""

    def __init__(self, store: Store, call: Call) -> None:
        self.store = store
        self.name = store.name
        reads = OptionalReads(store)
        self._backlog = SharedRead(lambda: call(_backlog(reads)))
        self._parked = SharedRead(lambda: call(reads.parked()))
        self._questions = SharedRead(lambda: call(_questions(reads)))
        self._pauses = SharedRead(lambda: call(_pauses(store)))
        self._failing = SharedRead(lambda: call(reads.count_failing()))

    def backlog(self, fresh: float) -> Backlog | None:
        """Return counts and ages, cached for at least ``fresh`` seconds, or None if the read fails."""
        return self._result_of(self._backlog, fresh)

    def parked(self, fresh: float) -> dict[str, int] | None:
        return self._result_of(self._parked, fresh)

    def questions(self, fresh: float) -> Questions | None:
        return self._result_of(self._questions, fresh)

    def pauses(self, fresh: float) -> dict[str, str] | None:
        """Return why each destination is paused: ``manual``, ``automatic``, or "" if it is not."""
        return self._result_of(self._pauses, fresh)

    def failing(self, fresh: float) -> dict[str, Failing] | None:
        return self._result_of(self._failing, fresh)

    def _result_of[T](self, wanted: SharedRead[T], fresh: float) -> T | None:
        # Start all reads together, so that a hanging store costs only one timeout.
        for read in (self._backlog, self._parked, self._questions, self._pauses, self._failing):
            read.latest(_kept_for(read, fresh))
        left = wanted.began_at + PATIENCE - time.monotonic()
        with suppress(EffectLogError, TimeoutError, CancelledError):
            return wanted.latest(_kept_for(wanted, fresh)).result(max(0.0, left))
        return None


def _kept_for(read: SharedRead[Any], fresh: float) -> float:
    return max(fresh, min(_MAX_CACHE_AGE, read.took / SHARE))


async def _backlog(reads: OptionalReads) -> Backlog:
    """Return the store's backlog, including overdue schedule ticks for which no worker has created a run."""
    store, found = reads.store, await reads.backlog()
    now, due = store.clock.wall(), dict(found.due)
    for schedule in await store.schedules():
        if not schedule.paused:
            due[schedule.task] = max(due.get(schedule.task, 0.0), now - schedule.next_at)
    return replace(found, due=due)


async def _pauses(store: Store) -> dict[str, str]:
    found = {}
    for row in await store.limits():
        now = store.clock.monotonic() if row.clock == store.clock.identity else store.clock.wall()
        found[row.name] = "manual" if row.paused_by else "automatic" if is_down(row, now) else ""
    return found


async def _questions(reads: OptionalReads) -> Questions | None:
    if "questions" not in reads.native:
        return None
    now = reads.store.clock.wall()
    asked = [mark.at for mark in await reads.questions() if _can_be_answered(mark, now)]
    return Questions(len(asked), max(0.0, now - min(asked, default=now)))


def _can_be_answered(asked: MarkRow, now: float) -> bool:
    with suppress(ValueError):  # The stored question is corrupt.
        return is_open({}, asked, now)
    return False


class SharedRead[T]:
    """A cached read that threads share, so that a slow or unavailable store has only one query at a time."""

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
            if latest is None or (latest.done() and self._is_stale(latest, fresh)):
                self.began_at = time.monotonic()
                latest = self._latest = _begun(self._read)
                latest.add_done_callback(self._note)
            return latest

    def _is_stale(self, latest: Future[T], fresh: float) -> bool:
        failed = latest.cancelled() or latest.exception()
        return time.monotonic() - self.began_at >= (min(fresh, _RETRY) if failed else fresh)

    def _note(self, read: Future[T]) -> None:
        if not read.cancelled() and read.exception() is None:
            self.answered_at = time.monotonic()
            self.took = self.answered_at - self.began_at


def _begun[T](read: Callable[[], Future[T]]) -> Future[T]:
    try:
        return read()
    except EffectLogError as error:  # The log is closed.
        refused: Future[T] = Future()
        refused.set_exception(error)
        return refused
