"""Finds out what asyncio doesn't tell: who cancelled a task, a loop's main task, and a wait's time limit."""

from __future__ import annotations

import asyncio
import sys
import time
import traceback
import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any

TIME_LIMITS = frozenset({"_on_timeout", "_timeout", "wait_for"})
"""The functions in asyncio, async_timeout and anyio that cancel a task when a timeout expires."""
ENDS_LOOP = frozenset({"_cancel_all_tasks"})
"""The function that cancels the remaining tasks when ``asyncio.run`` ends."""


def called_by(names: frozenset[str]) -> bool:
    """Whether one of these functions called the ``cancel`` method that asks.

    A cancellation doesn't carry its source. If the names change, a timeout waits for the request like any
    other cancellation, and the end of a loop interrupts a request. Tested in ``test_own_event_loop.py``.
    """
    frame = sys._getframe(2)  # noqa: SLF001
    while frame.f_back is not None:
        if frame.f_code.co_name in names:
            return True
        frame = frame.f_back
    return False


def outlive_main(task: asyncio.Task[Any], due_at: Callable[[], float], *, always: bool = False) -> None:
    """Defer the task's cancellation at the end of ``asyncio.run`` until ``due_at()``, or a second Ctrl-C.

    Without ``always``, only after a Ctrl-C, because a program that has timed out or exits must not wait.

    A subclass would bypass the loop's task factory. If asyncio stops calling ``cancel`` by name, the end of a
    loop interrupts a request. Tested in ``test_ctrl_c.py``.
    """
    own, loop = weakref.ref(task), task.get_loop()  # A cycle would keep the task's result.

    def cancel(msg: object = None) -> bool:
        if called_by(ENDS_LOOP) and (always or interrupts_of_loop() == 1):
            loop.call_later(due_at() - time.monotonic(), _cancel, own, msg)
            return True
        return _cancel(own, msg)

    task.cancel = cancel  # type: ignore[method-assign]


def _cancel(own: Callable[[], asyncio.Task[Any] | None], message: object) -> bool:
    return (task := own()) is not None and type(task).cancel(task, message)


def interrupts_of_loop() -> int:
    """Return how many times Ctrl-C has interrupted this thread's ``asyncio.run``.

    A runner doesn't expose its count. If the name changes, an interrupted async call no longer waits for its
    request. Tested in ``test_ctrl_c.py``.
    """
    for frame, _ in traceback.walk_stack(sys._getframe()):  # noqa: SLF001
        if frame.f_code in (asyncio.Runner.run.__code__, asyncio.Runner.close.__code__):
            return getattr(frame.f_locals["self"], "_interrupt_count", 0)
    return 0


def main_task() -> asyncio.Task[Any] | None:
    """Return the main task that this thread's event loop was started to run, if any.

    A loop doesn't expose that task. If the variables change, the main task of ``asyncio.run`` in a sync task
    counts as work beside the body. Tested in ``test_of_asyncio.py``.
    """
    frame: FrameType | None = sys._getframe()  # noqa: SLF001
    while frame is not None:
        name = _STARTS_LOOP.get(frame.f_code)
        if name is not None:
            task = frame.f_locals.get(name)
            return task if isinstance(task, asyncio.Task) else None
        frame = frame.f_back
    return None


_STARTS_LOOP = {
    asyncio.BaseEventLoop.run_until_complete.__code__: "future",
    asyncio.Runner.run.__code__: "task",  # With uvloop, ``run_until_complete`` has no Python frame.
}
"""Maps each function that runs a loop for one task to the local variable that holds the task."""


def beneath_wait_for(outermost: Callable[..., Any]) -> bool:
    """Whether the calling code runs under ``asyncio.wait_for``, which creates no task.

    The timeout of ``wait_for`` would restart each time a parked run resumes. Only the frames below
    ``outermost`` count.

    A task doesn't expose its time limits. If ``wait_for`` leaves the stack, such a wait parks its run, and
    the timeout never expires. Tested in ``attempt/test_overhead.py``.
    """
    wait_for, body = asyncio.wait_for.__code__, outermost.__code__
    frame: FrameType | None = sys._getframe()  # noqa: SLF001
    while frame is not None and (code := frame.f_code) is not body:
        if code is wait_for:
            return True
        frame = frame.f_back
    return False
