"""Protects a request made outside the body's own asyncio task from its caller's cancellation.

Task groups, timeouts and frameworks may cancel a caller after its request has been sent. The response may be
the only evidence of the outcome, so the request runs in a separate task that only the attempt cancels.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from functools import partial
from typing import TYPE_CHECKING, Any

from effectlog.attempt.in_flight import contained, retrieve_exception

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from contextlib import AbstractContextManager

    from effectlog.attempt.attempt import Attempt


class CallerLeft(BaseException):
    """The caller was cancelled. Its request is still running or has just returned."""

    def __init__(self, request: asyncio.Task[Any], cancelled: asyncio.CancelledError) -> None:
        super().__init__()
        self.request = request
        self.cancelled = cancelled


async def result_of(attempt: Attempt, key: str, function: Coroutine[Any, Any, Any]) -> Any:
    """Run the effect's function in a task that the attempt owns. Raise CallerLeft on cancellation.

    A cancelled caller waits until the request returns or times out, because unwinding would close the client
    that the request uses. A caller that was cancelled by a timeout does not wait.
    """
    loop, function = asyncio.get_running_loop(), contained(function, "effect")
    on_own_loop = isinstance(attempt.waits.body, int)
    request = _OutlivesMain(attempt, key, function, loop) if on_own_loop else loop.create_task(function)
    attempt.own_request(key, request)
    over = _Over()
    request.add_done_callback(over.tell)
    try:
        await over
    except asyncio.CancelledError as cancelled:
        if attempt.interrupted:
            request.cancel()
        if not over.in_time_limit:
            await _wait_for(attempt, key, request)
        if not attempt.interrupted:
            attempt.leave_behind(key)
            raise CallerLeft(request, cancelled) from None
    return await request


class _OutlivesMain(asyncio.Task[Any]):
    """A request on an event loop that a sync body started, for example with ``asyncio.run``.

    When its main task ends, such a loop cancels and awaits all other tasks. This task defers that
    cancellation until the request's deadline.
    """

    def __init__(
        self, attempt: Attempt, key: str, function: Coroutine[Any, Any, Any], loop: asyncio.AbstractEventLoop
    ) -> None:
        super().__init__(function, loop=loop)
        self._due_at = partial(_due_at, attempt, key)

    def cancel(self, msg: Any | None = None) -> bool:
        if not _called_by(_ENDS_LOOP):
            return super().cancel(msg)
        self.get_loop().call_later(self._due_at() - time.monotonic(), super().cancel, msg)
        return True


class _Over(asyncio.Future[None]):
    """The future that the caller awaits. It records whether a timeout cancelled it."""

    in_time_limit = False

    def tell(self, request: asyncio.Task[Any]) -> None:
        retrieve_exception(request)  # The caller may have been cancelled.
        if not self.done():
            self.set_result(None)

    def cancel(self, msg: Any | None = None) -> bool:
        self.in_time_limit |= _called_by(_TIME_LIMITS)
        return super().cancel(msg)


_TIME_LIMITS = frozenset({"_on_timeout", "_timeout", "wait_for"})
"""The functions in asyncio, async_timeout and anyio that cancel a task when a timeout expires."""
_ENDS_LOOP = frozenset({"_cancel_all_tasks"})
"""The function that cancels the remaining tasks when ``asyncio.run`` ends."""


def _called_by(names: frozenset[str]) -> bool:
    frame = sys._getframe(2)  # noqa: SLF001 - only the stack shows the source of a cancellation
    while frame.f_back is not None:
        if frame.f_code.co_name in names:
            return True
        frame = frame.f_back
    return False


def _due_at(attempt: Attempt, key: str) -> float:
    """Return a request's monotonic deadline, from its ``timeout=`` or else one lease period from now."""
    return attempt.due_at(key, time.monotonic() + attempt.runtime.lease)


async def _wait_for(attempt: Attempt, key: str, request: asyncio.Task[Any]) -> None:
    """Wait until the request returns or reaches its deadline, even if the caller is cancelled again."""
    due_at = _due_at(attempt, key)
    with shielded_from_anyio():
        while not request.done() and (attempt.interrupted or time.monotonic() < due_at):
            try:
                await asyncio.wait({request}, timeout=0.1)
            except asyncio.CancelledError:
                if attempt.interrupted:
                    request.cancel()


def shielded_from_anyio() -> AbstractContextManager[object]:
    """Return a shielding scope if anyio is imported, because anyio repeats a cancellation until exit."""
    anyio = sys.modules.get("anyio")
    return contextlib.nullcontext() if anyio is None else anyio.CancelScope(shield=True)
