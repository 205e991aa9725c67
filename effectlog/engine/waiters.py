"""Tracks the callers that wait for runs to end, and notifies each caller exactly once.

``Waiters`` is thread-safe. After ``close``, every current and future waiter receives an error.
"""

from __future__ import annotations

import contextlib
import threading
from typing import TYPE_CHECKING

from msgspec import Struct

from effectlog.store import commands as c
from effectlog.store.rows import RunEnd

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Mapping, Sequence

    Answer = RunEnd | BaseException | None
    """None means that the run is not stored."""


class Waiter(Struct, eq=False):
    """One caller that waits, on its own event loop, for a run to end."""

    run_id: str
    number: int
    """A sequence number. A waiter must not receive the result of a read that began before it arrived."""
    future: asyncio.Future[RunEnd | None]


class Waiters:
    """The waiters registered since the store was opened."""

    def __init__(self) -> None:
        # Reentrant, because garbage collection may discard a waiter while this thread holds the lock.
        self._lock = threading.RLock()
        self._of: dict[str, dict[int, Waiter]] = {}
        self._asked: dict[str, None] = {}
        self._error: Callable[[], BaseException] | None = None
        self.newest = 0
        """The sequence number of the most recent waiter."""

    def __bool__(self) -> bool:
        return bool(self._of)

    def add(self, run_id: str, future: asyncio.Future[RunEnd | None]) -> Waiter:
        """Register a waiter, and queue its run to be read from the store."""
        with self._lock:
            if self._error is not None:
                raise self._error()
            self.newest += 1
            waiter = Waiter(run_id, self.newest, future)
            self._of.setdefault(run_id, {})[waiter.number] = waiter
            self._asked[run_id] = None
        return waiter

    def discard(self, waiter: Waiter) -> None:
        """Remove a waiter, whether or not it was notified."""
        with self._lock:
            waiting = self._of.get(waiter.run_id, {})
            waiting.pop(waiter.number, None)
            if not waiting:
                self._of.pop(waiter.run_id, None)
                self._asked.pop(waiter.run_id, None)

    def take_unread(self, limit: int) -> list[str]:
        """Dequeue up to ``limit`` runs that have not been read since they got a new waiter."""
        with self._lock:
            taken = list(self._asked)[:limit] if len(self._asked) > limit else list(self._asked)
            for run_id in taken:
                del self._asked[run_id]
        return taken

    def ask_again(self, run_ids: Sequence[str]) -> None:
        """Queue these runs again after a failed read."""
        with self._lock:
            self._asked.update((run_id, None) for run_id in run_ids if run_id in self._of)

    def waited_for(self) -> list[str]:
        with self._lock:
            return list(self._of)

    def committed(self, commands: Sequence[c.Command], outcomes: Sequence[c.Outcome]) -> None:
        """Notify the waiters of runs that these commands ended, before any later commit is reported."""
        ends: dict[str, Answer] = {}
        for command, outcome in zip(commands, outcomes, strict=True):
            if type(outcome) is c.RunMoved and outcome.changed and outcome.state.settled:
                if isinstance(command, c.EndAttempt):
                    ends[command.fence.run_id] = RunEnd(outcome.state, command.result, command.error)
                elif isinstance(command, c.CancelRun):
                    ends[command.run_id] = RunEnd(outcome.state)
        if ends:
            self.tell(ends, self.newest)

    def tell(self, answers: Mapping[str, Answer], until: int) -> None:
        """Notify the waiters of these runs whose sequence number is at most ``until``."""
        told: list[tuple[Waiter, Answer]] = []
        with self._lock:
            for run_id, answer in answers.items():
                waiting = self._of.pop(run_id, {})
                told += [(waiter, answer) for waiter in waiting.values() if waiter.number <= until]
                later = {number: waiter for number, waiter in waiting.items() if number > until}
                if later:
                    self._of[run_id] = later
        _deliver(told)

    def close(self, error: Callable[[], BaseException]) -> None:
        """Fail all current and future waiters with an error."""
        with self._lock:
            self._error = error
            rest = [waiter for waiting in self._of.values() for waiter in waiting.values()]
            self._of.clear()
            self._asked.clear()
        _deliver([(waiter, error()) for waiter in rest])


def _deliver(told: Sequence[tuple[Waiter, Answer]]) -> None:
    """Deliver the results, waking each waiting event loop only once."""
    by_loop: dict[asyncio.AbstractEventLoop, list[tuple[Waiter, Answer]]] = {}
    for one in told:
        by_loop.setdefault(one[0].future.get_loop(), []).append(one)
    for loop, answers in by_loop.items():
        # If the event loop has closed, it has no callers left to notify.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(_settle, answers)


def _settle(answers: Sequence[tuple[Waiter, Answer]]) -> None:
    for waiter, answer in answers:
        if waiter.future.done():
            continue
        if isinstance(answer, BaseException):
            waiter.future.set_exception(answer)
        else:
            waiter.future.set_result(answer)
