"""Runs a function on the thread of a caller of ``log.sync``, which waits for a coroutine on another thread.

Django keeps its connections and its language by thread, and a key function may read a ``threading.local``.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any, TypeVar

from effectlog._core.attempt.body import running_loop
from effectlog.codec import orm_rows

T = TypeVar("T")


class BlockedCaller:
    """A thread that executes functions until its coroutine has ended."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = SimpleQueue()

    def result_of(self, future: Future[T]) -> T:
        """Return the result of the coroutine's future. Call this on the caller's thread."""
        future.add_done_callback(lambda _: self._jobs.put(None))
        while (job := self._jobs.get()) is not None:
            function, done = job
            if done.set_running_or_notify_cancel():
                try:
                    done.set_result(function())
                except BaseException as error:  # Such as Ctrl-C, which the coroutine raises here again.
                    done.set_result(_Raised(error))
        return future.result()

    async def call(self, function: Callable[[], T]) -> T:
        done, context = Future[Any](), contextvars.copy_context()
        self._jobs.put((lambda: context.run(function), done))
        if isinstance(result := await asyncio.wrap_future(done), _Raised):
            raise result.error
        return result  # type: ignore[no-any-return]


class _Raised:
    """An error as a value, because a future can't hold a StopIteration."""

    def __init__(self, error: BaseException) -> None:
        self.error = error


blocked: dict[asyncio.Task[Any] | None, BlockedCaller] = {}
"""The caller that waits for each asyncio task of ``log.sync``."""


async def on_callers_thread(function: Callable[[], T], *, queries: bool = False) -> T:
    """Call the function where the caller's own code runs. One that ``queries`` never runs on a loop."""
    if running_loop() is None:
        return function()
    if (caller := blocked.get(asyncio.current_task())) is not None:
        return await caller.call(function)
    return await orm_rows.off_loop(function) if queries else function()
