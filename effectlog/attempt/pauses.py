"""Measures how long the process was suspended by a signal, a debugger or a paused host.

The running code doesn't cause a suspension, so a ``timeout`` excludes that time and a warning explains the
gap. The measurement never affects leases. Time spent computing, or with only an event loop blocked, never
counts as a suspension.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

from effectlog.clock import SystemClock

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

INTERVAL = 0.5
"""Maximum seconds between two clock checks."""
LEAST = 0.5
"""Seconds a clock check must be late to count as a suspension. Shorter delays are normal CPU scheduling."""


class PauseDetector:
    """Detects suspensions by polling the clocks from a thread that is otherwise never blocked."""

    def __init__(self) -> None:
        self._seen = _clocks()

    def look(self) -> tuple[float, float]:
        """Return the seconds suspended since the last check: as seen by timers, and in total."""
        before, self._seen = self._seen, _clocks()
        passed, used, all_passed = (now - then for now, then in zip(self._seen, before, strict=True))
        # A thread that holds the GIL also delays this check, but unlike a suspension it uses CPU time.
        if all_passed < INTERVAL + LEAST or used > passed / 2:
            return 0.0, 0.0
        return (passed if passed >= INTERVAL + LEAST else 0.0), all_passed


def _clocks() -> tuple[float, float, float]:
    """Return monotonic time, CPU time, and boot time, which keeps advancing while the machine sleeps."""
    return time.monotonic(), time.process_time(), SystemClock().boot()


class PauseAwareTimer:
    """Runs a callback after ``seconds``, not counting time while the process is suspended.

    ``pause_credit`` returns the total seconds suspended. ``already`` is that total when the timer starts.
    """

    def __init__(
        self,
        seconds: float,
        callback: Callable[[], object],
        pause_credit: Callable[[], Coroutine[object, object, float]],
        already: float,
    ) -> None:
        self._callback = callback
        self._excused = pause_credit
        self._counted = already
        self._loop = asyncio.get_running_loop()
        self._asking: asyncio.Task[None] | None = None
        self._at = self._loop.time() + seconds
        self._timer = self._loop.call_at(self._at, self._due)

    def cancel(self) -> None:
        self._timer.cancel()
        if self._asking is not None:
            self._asking.cancel()

    def _due(self) -> None:
        self._asking = self._loop.create_task(self._ask())

    async def _ask(self) -> None:
        pause_credit = await self._excused()
        self._at += pause_credit - self._counted
        self._counted = pause_credit
        if self._at > self._loop.time():
            self._timer = self._loop.call_at(self._at, self._due)
        else:
            self._callback()
