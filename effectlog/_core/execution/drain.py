"""Drains running attempts, when a worker stops or a caller leaves.

An interrupted request leaves its effect in doubt, and the next worker resends it. At the time limit, the
worker therefore marks its runs as being released and blocks new effects. It then waits for requests in
flight, and interrupts each body once that body has none left.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, NoReturn

from effectlog._core.attempt.attempt import Attempt
from effectlog._core.engine.engine import Engine
from effectlog._core.execution.execute_attempt import STOP_GRACE
from effectlog._core.execution.running_attempts import RunningAttempts, named
from effectlog.errors import EffectLogError

logger = logging.getLogger("effectlog")

MARK_AFTER = 8.0
"""Seconds into a drain by which a kill stops counting as a crash. Docker kills after ten seconds."""
LOG_INTERVAL = 10.0
"""Seconds between log lines about requests that are still in flight."""
REMIND_INTERVAL = 60.0
"""Seconds between log lines about unfinished runs, in a drain without a time limit."""
_LOOK = 0.1
"""Seconds between checks for requests in flight."""


class Drain:
    """Drains running attempts. Task bodies get ``limit`` seconds to finish, or unlimited time if None."""

    def __init__(self, engine: Engine, running: RunningAttempts, limit: float | None) -> None:
        self._engine = engine
        self._running = running
        self._limit = limit
        self._counting: concurrent.futures.Future[None] | None = None
        self._logging: asyncio.Task[None] | None = None
        self._lock = threading.Lock()
        self._too_long = False
        """Whether an attempt was still running when the time limit expired."""

    def begin(self) -> concurrent.futures.Future[None]:
        """Start the countdown if it hasn't started, and return a future that completes when it expires.

        Thread-safe. Raises StoreClosed if the log is closed.
        """
        with self._lock:
            if self._counting is None:
                self._counting = self._engine.call(self._count_down())
            return self._counting

    async def _count_down(self) -> None:
        """Enforce the time limit on the engine's loop, because user code may block the worker's loop."""
        limit, running = self._limit, self._running
        await asyncio.sleep(MARK_AFTER if limit is None else min(limit, MARK_AFTER))
        await running.mark_releasing()
        if limit is None:
            await self._log_unfinished()
        await asyncio.sleep(limit - MARK_AFTER)
        late = named(running.attempts)
        self._too_long = bool(late)
        running.end_effects()
        if late:
            logger.warning(
                "effectlog: %s: its time to drain is over (%g s): no new effect starts, and these runs are "
                "released as soon as their requests have returned; no attempt is used up: %s",
                *(running.owner.name, limit, late),
            )
            self._logging = asyncio.create_task(self._log_awaited())

    async def _log_unfinished(self) -> NoReturn:
        while True:
            if left := named(self._running.attempts):
                logger.info(
                    "effectlog: %s waits for its runs before it exits, for as long as they take; a second "
                    "signal releases them, and leaves their requests in doubt: %s",
                    *(self._running.owner.name, left),
                )
            await asyncio.sleep(REMIND_INTERVAL)

    async def _log_awaited(self) -> None:
        while True:
            await asyncio.sleep(LOG_INTERVAL)
            busy = _busy(self._running)
            if not busy:
                return
            logger.warning(
                "effectlog: %s still awaits requests, whose effects would be in doubt if it exited now: %s",
                *(self._running.owner.name, named(busy)),
            )

    async def finish(self, patience: float | None) -> bool:
        """Wait for running attempts until the time limit, and after that only for their requests.

        After the limit, a request without ``timeout=`` gets ``patience`` seconds. If ``patience`` is None,
        all requests are awaited indefinitely. Returns True if every attempt finished in time.
        """
        finished = asyncio.ensure_future(self._running.wait())
        counting = asyncio.ensure_future(self._counted())
        try:
            await asyncio.wait({finished, counting}, return_when=asyncio.FIRST_COMPLETED)
            if finished.done() and not self._too_long:
                return True
            await _finish_requests(self._running, patience)
            return False
        finally:
            finished.cancel()
            counting.cancel()

    async def _counted(self) -> None:
        with contextlib.suppress(EffectLogError):  # Without the engine, no effect can start or be recorded.
            await asyncio.wrap_future(self.begin())


def _busy(running: RunningAttempts) -> list[Attempt]:
    """Return the attempts that are in a request or in another phase of an effect call."""
    return [attempt for attempt in running.attempts if attempt.calls.under_way]


async def _finish_requests(running: RunningAttempts, patience: float | None) -> None:
    """Wait until every effect call has finished or run out of time."""
    at_most = math.inf if patience is None else time.monotonic() + patience
    while busy := _busy(running):
        due_at = max(attempt.calls.requests_due_at(at_most) for attempt in busy)
        if patience is not None and time.monotonic() > due_at + STOP_GRACE:
            return
        await running.wait(_LOOK)


async def finish_alone(running: RunningAttempts, patience: float) -> None:
    """Release attempts that their caller abandoned, once their requests have returned or timed out.

    No new effect starts meanwhile.
    """
    running.end_effects()
    if _busy(running):
        await running.mark_releasing()
        await _finish_requests(running, patience)
    await running.release()


def finish_at_exit(engine: Engine, calls: Iterable[RunningAttempts], patience: float) -> None:
    """Give the requests of ``log.run`` this long to be recorded. Needs no new thread."""
    with contextlib.suppress(EffectLogError):  # The engine has ended, or belongs to the parent process.
        draining = [engine.call(abandon(engine, one, patience)) for one in list(calls) if one.attempts]
        concurrent.futures.wait(draining, patience)


async def abandon(engine: Engine, running: RunningAttempts, patience: float) -> None:
    """Drain the attempts of ``log.run`` on their own event loop, with no grace period for task bodies."""

    async def drain() -> None:
        try:
            await Drain(engine, running, 0).finish(patience)
        finally:
            await running.release()

    if not running.has_started:
        running.end_effects()  # ``log.run`` is still waiting for its run to become due.
    else:
        await on_loop(running.loop, drain)


async def on_loop(loop: asyncio.AbstractEventLoop, drain: Callable[[], Coroutine[Any, Any, object]]) -> None:
    """Run ``drain`` on ``loop``. Return early if that loop is on another thread and stops meanwhile."""
    if loop is asyncio.get_running_loop():
        await drain()
        return
    if not loop.is_running():
        return
    draining = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(drain(), loop))
    try:
        while loop.is_running() and not draining.done():
            await asyncio.wait({draining}, timeout=0.1)
    finally:
        draining.cancel()
    if not draining.cancelled():
        draining.result()
