"""Runs a function on the thread of a caller of ``log.sync``, which waits for a coroutine on another thread.

Django keeps its connections and its language by thread, and a key function may read a ``threading.local``.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Callable
from concurrent.futures import Future
from queue import Empty, SimpleQueue
from typing import Any

from effectlog._core.attempt.body import complete_threadsafe, running_loop
from effectlog._core.flow import handled_error
from effectlog.codec import orm_rows, tenants

_Job = tuple[Callable[[], Any], asyncio.Future[Any]]

SIGNAL_CHECK = 0.25
"""The longest wait in seconds. Python handles a signal that arrives just before a wait only after it."""


class BlockedCaller[R]:
    """A thread that executes functions until its coroutine has ended.

    Ctrl-C inside a method of a ``concurrent.futures.Future`` can leave its lock held, which would block the
    loop forever. So this thread uses ``future`` only before the loop gets it, and after it is done.
    """

    def __init__(self) -> None:
        jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._jobs = jobs
        self.in_handler = handled_error() is not None
        self.interrupts = 0
        """How many times Ctrl-C has interrupted the thread during this call."""
        self.awaits_request = False
        """Whether the cancelled coroutine waits for a request in flight, which has its own time limit."""
        self.future: Future[R] = Future()
        self.future.add_done_callback(lambda _: jobs.put(None))  # No cycle through ``self`` keeps the result.

    def result(self) -> R:
        """Return the coroutine's result. Call this on the caller's thread."""
        while (job := self._next_job()) is not None:
            function, done = job
            if done.cancelled():
                continue
            try:
                outcome = function()
            except BaseException as error:  # Such as Ctrl-C, which the coroutine raises here again.
                outcome = _Raised(error)
            complete_threadsafe(done, outcome)
        return self.future.result()

    def _next_job(self) -> _Job | None:
        while True:
            with contextlib.suppress(Empty):
                return self._jobs.get(timeout=SIGNAL_CHECK)

    async def call[T](self, function: Callable[[], T]) -> T:
        done, context = asyncio.get_running_loop().create_future(), contextvars.copy_context()
        self._jobs.put((lambda: context.run(function), done))
        if isinstance(result := await done, _Raised):
            raise result.error
        return result  # type: ignore[no-any-return]


class _Raised:
    """An error as a value, because a future can't hold a StopIteration."""

    def __init__(self, error: BaseException) -> None:
        self.error = error


blocked: dict[asyncio.Task[Any] | None, BlockedCaller[Any]] = {}
"""The caller that waits for each asyncio task of ``log.sync``."""


async def on_callers_thread[T](function: Callable[[], T], *, queries: bool = False) -> T:
    """Call the function where the caller's own code runs. One that ``queries`` never runs on a loop."""
    if running_loop() is None:
        return function()
    if (caller := blocked.get(asyncio.current_task())) is not None:
        return await caller.call(function)
    return await orm_rows.off_loop(function) if queries else function()


async def callers_schema() -> str | None:
    """Return the schema of django-tenants in which the caller's queries execute."""
    return await on_callers_thread(tenants.active_schema, queries=True) if tenants.library() else None
