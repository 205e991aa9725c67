"""Tracks an active effect call, so that other calls with the same key can wait for it."""

from __future__ import annotations

import asyncio
import contextlib
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import threading
    from collections.abc import Coroutine


class InFlight:
    """An active effect call that other calls with the same key can wait for."""

    __slots__ = ("_done", "_lock", "_over", "due_at", "left_behind", "task")

    def __init__(self, lock: threading.RLock, task: asyncio.Task[Any] | None) -> None:
        """``task`` is the asyncio task that makes the call or its request, or None for a sync call."""
        self.task = task
        self._lock = lock
        self._done = False
        self._over: Future[None] | None = None
        self.due_at: float | None = None
        """The request's deadline, in monotonic time minus the attempt's ``pause_credit``."""
        self.left_behind = False
        """Whether the caller was cancelled, in which case the request is not retried."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        return None if self.task is None else self.task.get_loop()

    def over(self) -> Future[None]:
        """Return a future that completes when the call ends. The future is created on first use."""
        with self._lock:
            if self._over is None:
                self._over = Future()
                if self._done:
                    self._over.set_result(None)
            return self._over

    def cancel(self) -> None:
        """Cancel the asyncio task of an async call. Do nothing for a sync call."""
        if self.task is not None:
            with contextlib.suppress(RuntimeError):  # The task's event loop is closed.
                self.task.get_loop().call_soon_threadsafe(self.task.cancel)

    def finish(self) -> None:
        with self._lock:
            self._done = True
            over = self._over
        if over is not None:
            over.set_result(None)


def retrieve_exception(task: asyncio.Task[Any]) -> None:
    """Retrieve a task's exception, so that asyncio doesn't log it as never retrieved."""
    if not task.cancelled():
        task.exception()


async def contained(function: Coroutine[Any, Any, Any], what: str) -> Any:
    """Await user code, turning ``sys.exit()`` into RuntimeError so it can't stop the shared event loop."""
    try:
        return await function
    except SystemExit as error:
        raise RuntimeError(f"the {what} called sys.exit({error.code!r})") from error


def running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
