"""How long an owner trusts its lease, and how it detects that its process was suspended.

Only the owner's heartbeat writes a ``Lease``, on the engine's thread. Any thread may read it.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine
from typing import Protocol

from msgspec import Struct

from effectlog._core.attempt.stop import Lost
from effectlog._core.engine.engine import Engine
from effectlog.clock import SystemClock
from effectlog.errors import EffectLogError


def trusted_until(sent: float, lease: float) -> float:
    """Return the monotonic time at which the owner stops trusting a lease that it requested at ``sent``."""
    return sent + lease - min(0.1 * lease, 1.0)


class LeaseOwner(Protocol):
    """The part of the worker's ``Owner`` that an attempt uses."""

    name: str

    def beat(self) -> None: ...
    async def notice_pause(self) -> None: ...


class Lease(Struct):
    """One attempt's claim on its run."""

    owner: LeaseOwner
    _engine: Engine
    until: float
    """Monotonic time at which the owner stops trusting the lease. Each renewal extends it."""
    paused_for: float = 0.0
    """Seconds the process was suspended during the attempt."""
    pause_credit: float = 0.0
    """The part of ``paused_for`` that timers have seen."""

    async def pause_credit_by_now(self) -> float:
        """Return ``pause_credit``, updated to include a suspension that has only just ended."""
        with contextlib.suppress(EffectLogError):
            await self._engine.read(self.owner.notice_pause())
        return self.pause_credit

    def pause_credit_blocking(self) -> float:
        with contextlib.suppress(EffectLogError):
            self._engine.call(self.owner.notice_pause()).result()
        return self.pause_credit

    def lost(self, detail: str) -> Lost:
        """Return the stop for a loss at this moment, and count it if the store has an outage."""
        in_time = time.monotonic() < self.until
        return Lost(detail, in_time, in_outage=not in_time and self._engine.outage.count_lost_run())


# --- Process suspensions ------------------------------------------------------------------------------------
# A signal, a debugger or a paused host suspends a process, so a ``timeout`` excludes that time and a warning
# explains the gap. The measurement never affects leases. Time spent computing, or with only an event loop
# blocked, never counts as a suspension.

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
        self._pause_credit = pause_credit
        self._counted = already
        self._loop = asyncio.get_running_loop()
        self._checking: asyncio.Task[None] | None = None
        self._at = self._loop.time() + seconds
        self._timer = self._loop.call_at(self._at, self._due)

    def cancel(self) -> None:
        self._timer.cancel()
        if self._checking is not None:
            self._checking.cancel()

    def _due(self) -> None:
        self._checking = self._loop.create_task(self._check())

    async def _check(self) -> None:
        pause_credit = await self._pause_credit()
        self._at += pause_credit - self._counted
        self._counted = pause_credit
        if self._at > self._loop.time():
            self._timer = self._loop.call_at(self._at, self._due)
        else:
            self._callback()
