"""Tracks an attempt's marks, the task or thread that runs its body, and why it is parked."""

from __future__ import annotations

import asyncio
import sys
import threading
import weakref
from typing import TYPE_CHECKING, Any

from effectlog.attempt.in_flight import running_loop
from effectlog.errors import ConfigurationError
from effectlog.model import MarkKind

if TYPE_CHECKING:
    from collections.abc import Iterable
    from types import FrameType

    from effectlog.model import ErrorInfo
    from effectlog.store import commands as c
    from effectlog.store.rows import MarkRow, RunEnd


class Waits:
    """One attempt's view of its run's marks, and the wait that the run is parked for."""

    def __init__(self, marks: Iterable[MarkRow]) -> None:
        self.marks: dict[tuple[MarkKind, str], MarkRow] = {(mark.kind, mark.key): mark for mark in marks}
        self.parked: c.Wait | None = None
        self.look_up_in = 0.0
        """Seconds until a held run resumes to look up another effect, or 0 if no look-up is pending."""
        self.why: ErrorInfo | None = None
        """The error of the last look-up, if the run is parked for an effect in doubt."""
        self.body: asyncio.Future[Any] | int | None = None
        """The asyncio task that runs the body, or the ident of the body's thread."""
        self.recorded = False
        """Whether this attempt recorded a timer, a passed deadline or an awaited run's result."""
        self.failures: list[c.Mark] = []
        """Failures of awaited runs that are not recorded yet, because the body has not acted on them."""
        self.unfit: Exception | None = None
        """The error for a signal of the wrong type, kept until the body's next write."""
        self.slowed = False
        """Whether a destination requested a slow-down. Failing on that response uses up no attempt."""
        self.side_by_side = False
        """Whether an effect or a wait was called outside the body's own asyncio task or thread."""
        self.bound_calls = 0
        """The number of active calls to functions wrapped by ``current_attempt().bind``."""
        self._asked: set[tuple[MarkKind, str]] = set()
        self._callers: weakref.WeakSet[asyncio.Task[Any]] | None = None
        """The asyncio tasks, other than the body's, that have called an effect or a wait."""

    def learn(self, mark: MarkRow) -> None:
        self.marks.setdefault((mark.kind, mark.key), mark)

    def end_of(self, run_id: str) -> RunEnd | None:
        """Return how an awaited run ended, or None if that is not known yet."""
        self._asked.add((MarkKind.RESULT, run_id))
        mark = self.marks.get((MarkKind.RESULT, run_id))
        return None if mark is None else mark.run_end

    def claim_once(self, kind: MarkKind, key: str, what: str) -> MarkRow | None:
        """Return the mark, if there is one. Raises ConfigurationError for a key that was used before."""
        if (kind, key) in self._asked:
            raise ConfigurationError(
                f"{what}: key {key!r} was used before in this attempt, and would return the same result; "
                "give each wait and each fact of a run a key of its own"
            )
        self._asked.add((kind, key))
        return self.marks.get((kind, key))

    def note_reached(self, kind: MarkKind, key: str) -> None:
        """Note that the attempt has reached a mark. A signal may be read repeatedly, with the same value."""
        self._asked.add((kind, key))

    def not_reached(self, *kinds: MarkKind) -> list[MarkRow]:
        """Return the marks of these kinds that this attempt has not reached yet."""
        recorded = [mark for identity, mark in self.marks.items() if identity not in self._asked]
        return [mark for mark in recorded if mark.kind in kinds]

    # --- other work ----------------------------------------------------------------------------

    def note_caller(self) -> asyncio.Task[Any] | None:
        """Return the running asyncio task, if any, and register it so that parking never abandons it."""
        loop = running_loop()
        task = None if loop is None else asyncio.current_task(loop)
        self.side_by_side |= self.body != (threading.get_ident() if task is None else task)
        if task is not None and task is not self.body:
            if self._callers is None:
                self._callers = weakref.WeakSet()
            self._callers.add(task)
        return task

    def has_called(self, task: asyncio.Task[Any]) -> bool:
        """Whether the asyncio task has called an effect or a wait in this attempt."""
        return self._callers is not None and task in self._callers

    @property
    def in_body(self) -> bool:
        """Whether the calling code runs in the body's own asyncio task or thread."""
        if isinstance(self.body, int):
            return threading.get_ident() == self.body and running_loop() is None
        loop = running_loop()
        return loop is not None and asyncio.current_task(loop) is self.body and not _beneath_wait_for()

    @property
    def body_here(self) -> asyncio.Future[Any] | int | None:
        """The body's task or thread. If a sync body runs its own event loop, that loop's main task."""
        if isinstance(self.body, int) and not self.bound_calls:
            return _main_task() or self.body
        return self.body

    @property
    def in_way_of_body(self) -> bool:
        """Whether the calling code is the body itself, or the main task of a loop that the body runs."""
        loop = running_loop()
        return self.in_body or (loop is not None and asyncio.current_task(loop) is self.body_here)


def _main_task() -> asyncio.Task[Any] | None:
    """Return the main task that this thread's event loop was started to run, if any."""
    frame: FrameType | None = sys._getframe()  # noqa: SLF001 - as below
    while frame is not None:
        name = _STARTS_LOOP.get(frame.f_code)
        if name is not None:
            task = frame.f_locals.get(name)
            return task if isinstance(task, asyncio.Task) else None
        frame = frame.f_back
    return None


_STARTS_LOOP = {
    asyncio.BaseEventLoop.run_until_complete.__code__: "future",
    asyncio.Runner.run.__code__: "task",  # With uvloop, ``run_until_complete`` has no Python frame.
}
"""Maps each function that runs a loop for one task to the local variable that holds the task."""


def _beneath_wait_for() -> bool:
    """Whether the calling code runs under ``asyncio.wait_for``, which creates no task since Python 3.12.

    The timeout of ``wait_for`` would restart each time a parked run resumes.
    """
    frame: FrameType | None = sys._getframe()  # noqa: SLF001 - ``inspect`` uses it too
    while frame is not None:
        if frame.f_code is asyncio.wait_for.__code__:
            return True
        frame = frame.f_back
    return False
