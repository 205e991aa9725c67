"""Delays a control signal until all of the run's active effect calls have finished.

A body may run several effects concurrently. An exception makes a task group cancel its other tasks, and makes
``with`` blocks close their clients. Either would interrupt a request and leave its effect in doubt.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from typing import TYPE_CHECKING, TypeVar, cast

from effectlog.attempt.concurrent_work import is_stuck
from effectlog.attempt.in_flight import running_loop
from effectlog.context import Request, place
from effectlog.errors import EffectLogControl

if TYPE_CHECKING:
    from collections.abc import Coroutine, Iterator
    from concurrent.futures import Future

    from effectlog.attempt.attempt import Attempt

T = TypeVar("T")


def wait_blocking(attempt: Attempt) -> None:
    """Block this thread until the attempt has no active effect calls.

    Return immediately if the thread runs an event loop, because blocking would deadlock the loop's calls.
    """
    if running_loop() is None:
        for other in _others(attempt):
            concurrent.futures.wait([other], timeout=1.0)


async def wait(attempt: Attempt) -> None:
    """Wait for the active effect calls, even if the body's timeout or task group cancels the caller.

    The control signal then replaces the cancellation, so ``except TimeoutError`` can't run a fallback.
    """
    cancelled = 0
    for other in _others(attempt):
        try:
            await asyncio.wait([asyncio.wrap_future(other)], timeout=1.0)
        except asyncio.CancelledError:
            cancelled += 1
            if attempt.interrupted or cancelled > 1:  # The attempt or a closing loop cancelled it.
                raise


def _others(attempt: Attempt) -> Iterator[Future[None]]:
    """Yield the completion future of an active call, until no calls remain or they appear deadlocked.

    A request may need a lock that the caller holds. During shutdown, the worker limits the wait instead.
    """
    while (other := attempt.any_call) and (attempt.drained or not is_stuck(attempt)):
        yield other.over()


async def signals_last(operation: Coroutine[object, object, T]) -> T:
    """Await an operation that isn't an effect. Delay any control signal until active effects finish."""
    try:
        return await operation
    except EffectLogControl:
        here = place.get()
        if not isinstance(here, Request | None):  # An effect's function would wait for itself.
            await wait(cast("Attempt", here))
        raise
