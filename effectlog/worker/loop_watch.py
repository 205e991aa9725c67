"""Warns when user code blocks its event loop, naming the task, the effect and the duration.

The watcher runs on the engine's thread, which a blocked loop can't stall. It plays no part in lease renewal.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import deque
from typing import TYPE_CHECKING

from effectlog.user_warnings import warn

if TYPE_CHECKING:
    from effectlog.engine.runtime import Runtime
    from effectlog.worker.start_attempts import RunningAttempts

logger = logging.getLogger("effectlog")


_REMEMBERED = 1_000
"""How many blocking (attempt, effect) pairs are remembered, so that each is reported only once."""


class LoopWatch:
    """Pings an event loop, and warns if the loop takes a third of the lease period to respond."""

    def __init__(self, runtime: Runtime, executor: RunningAttempts) -> None:
        self._engine = runtime.engine
        self._executor = executor
        self._lease = runtime.lease
        # Ping often enough to catch any code that blocks for a third of the lease period.
        self._pause = runtime.lease / 30
        self._limit = runtime.lease / 3 - self._pause
        self._reported: deque[str] = deque(maxlen=_REMEMBERED)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[None] | None = None

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start watching this loop. Thread-safe."""
        self._loop = loop
        self._engine.call(self._begin())

    def stop(self) -> None:
        """Stop watching. Thread-safe."""
        self._loop = None

    async def _begin(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._watch())

    async def _watch(self) -> None:
        while (watched := self._loop) is not None:
            asked, pause_credit = time.monotonic(), await self._excused()
            try:
                culprits = await self._await_answer(watched)
            except RuntimeError:
                return  # The loop is closed.
            blocked = time.monotonic() - asked - (await self._excused() - pause_credit)
            # Check the elapsed time too, because code that holds the GIL also stalls this thread's timers.
            if blocked > self._limit and self._loop is not None:
                culprits = culprits or self._executor.doing(watched)
                self._report(watched, culprits, blocked)
            await asyncio.sleep(self._pause)

    def _report(self, watched: asyncio.AbstractEventLoop, culprits: str, blocked: float) -> None:
        if culprits not in self._reported:
            self._reported.append(culprits)
            with contextlib.suppress(RuntimeError):
                watched.call_soon_threadsafe(_warn, culprits, blocked, self._lease)

    async def _excused(self) -> float:
        """Return the seconds for which the whole process was suspended, which don't count as blocking."""
        owner = self._executor.owner
        await owner.notice_pause()
        return owner.pause_credit

    async def _await_answer(self, watched: asyncio.AbstractEventLoop) -> str | None:
        """Ping the loop and wait. If it responds too slowly, return a description of the running code."""
        here = asyncio.get_running_loop()
        answered = asyncio.Event()

        def answer() -> None:
            with contextlib.suppress(RuntimeError):
                here.call_soon_threadsafe(answered.set)

        pause_credit = await self._excused()
        watched.call_soon_threadsafe(answer)
        if await _is_set_within(answered, self._limit):
            return None
        if await self._excused() > pause_credit and await _is_set_within(answered, self._limit):
            return None
        culprits = self._executor.doing(watched)
        if culprits not in self._reported:
            logger.warning(
                "effectlog: the event loop has been blocked for %.2f s by %s", self._limit, culprits
            )
        while self._loop is not None and not await _is_set_within(answered, 1.0):
            pass
        return culprits


async def _is_set_within(event: asyncio.Event, seconds: float) -> bool:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            return await event.wait()
    return event.is_set()


def _warn(culprits: str, seconds: float, lease: float) -> None:
    kept = "was kept" if seconds < lease else "is kept as long as that thread gets to run"
    warn(
        f"the event loop was blocked for {seconds:.2f} s by {culprits}. The lease of {lease:g} s is renewed "
        f"from another thread and {kept}; move blocking code to asyncio.to_thread or a sync task"
    )
