"""Detects concurrent work in an attempt that prevents the run from being parked or held.

Parking must not interrupt any work. A wait parks the run only from the body's own asyncio task or thread, and
only while no effect, bound call or other asyncio task of the attempt is active. Calls that wait in the worker
for a decision or a look-up end the attempt once its other work stops progressing.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import time
import weakref
from contextvars import Context
from typing import TYPE_CHECKING, Any

from effectlog.attempt.in_flight import running_loop
from effectlog.context import place

if TYPE_CHECKING:
    from effectlog.attempt.attempt import Attempt

LEAVE_BEHIND_AFTER = 60.0
"""Seconds for which asyncio tasks that have called no effect can delay parking the run."""
STALLED_AFTER = 5.0
"""An attempt counts as stalled after this many seconds without an effect call starting or ending. Its
remaining work either calls no effects or needs a lock or pool slot that a waiting call holds."""
LONGEST_REQUEST = 60.0
"""Replaces ``STALLED_AFTER`` while an effect is running, since the effect may also be blocked on a lock."""
TURN = 0.05
"""Seconds to allow for a pool to start its next queued call."""


class Parking:
    """Decides whether a wait may park its run. The wait polls ``blocked_by`` until parking is allowed."""

    def __init__(self, attempt: Attempt, own_calls: int = 0) -> None:
        self._attempt = attempt
        self._own_calls = own_calls
        """How many of the active effect calls belong to the wait itself."""
        self._since = time.monotonic()
        self.said = 0.0
        """When the reason for not parking the run was last logged (monotonic)."""

    def blocked_by(self) -> str:
        """Return why the run can't be parked now, or an empty string if it can."""
        waits = self._attempt.waits
        if self._own_calls and not waits.in_body:
            return self._blocked_beside()
        if self._attempt.under_way > self._own_calls:
            return "an effect is under way"
        if waits.bound_calls:
            return "a bound call is under way"
        if not waits.in_body:
            return "it waits beside the body"
        others = self._others()
        callers = [task for task in others if waits.has_called(task)]
        if callers or (others and time.monotonic() - self._since < LEAVE_BEHIND_AFTER):
            return f"task {(callers or others)[0].get_name()} is at work"
        return ""

    def _blocked_beside(self) -> str:
        """Like ``blocked_by``, for an effect that waits outside the body's own asyncio task or thread."""
        resting = self._attempt.resting
        if not resting or others_progressing(self._attempt):
            return "other work in the run is making progress"
        return "a person is needed first" if resting.needs_person else ""

    def left_behind(self) -> list[str]:
        """Return the names of the asyncio tasks that would keep running after the run is parked."""
        return [task.get_name() for task in self._others()]

    def _others(self) -> list[asyncio.Task[Any]]:
        return _tasks_beside(self._attempt, running_loop())


def others_progressing(attempt: Attempt) -> bool:
    """Whether the attempt has work in progress that is not blocked by its waiting calls."""
    callers = attempt.resting.callers()
    if attempt.under_way > len(callers):
        return not is_stuck(attempt)
    still = _still_for(attempt)
    if still < TURN and not attempt.waits.in_body:
        return True
    return still < STALLED_AFTER and _others_at_work(attempt, callers)


def is_stuck(attempt: Attempt) -> bool:
    """Whether the active effect calls may be deadlocked, on each other or on a lock that the body holds."""
    return _still_for(attempt) >= LONGEST_REQUEST


def _still_for(attempt: Attempt) -> float:
    """Return the seconds since an effect call of the attempt last started or ended."""
    return (time.monotonic() - attempt.moved_at) / attempt.runtime.patience


def _others_at_work(attempt: Attempt, callers: list[asyncio.Task[Any] | None]) -> bool:
    if attempt.waits.bound_calls > callers.count(None):
        return True
    known = attempt.resting.at_work()
    if known is not None and not known.done() and known not in callers:
        return True  # Avoid a scan: every waiting call polls this, and a loop may have thousands of tasks.
    body = attempt.waits.body
    loop = body.get_loop() if isinstance(body, asyncio.Task) else running_loop()
    at_rest = set(callers)
    found = next((task for task in _tasks_beside(attempt, loop) if task not in at_rest), None)
    if found is not None:
        attempt.resting.at_work = weakref.ref(found)
    return found is not None


def _tasks_beside(attempt: Attempt, loop: asyncio.AbstractEventLoop | None) -> list[asyncio.Task[Any]]:
    """Return the attempt's asyncio tasks on this loop, except the task that runs the body."""
    if loop is None:
        return []
    here: object = attempt
    body = attempt.waits.body_here
    return [
        task for task in asyncio.all_tasks(loop) if task is not body and _context_of(task).get(place) == here
    ]


def _context_of(task: asyncio.Task[Any]) -> Context:
    if sys.version_info >= (3, 12):
        return task.get_context()
    # Python 3.11 doesn't expose a task's context, so find it through the garbage collector.
    return next((found for found in gc.get_referents(task) if isinstance(found, Context)), _NOWHERE)


_NOWHERE = Context()
