"""Danger: Ctrl-C reaches the caller of ``log.sync``, while the call that it interrupted goes on sending."""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import gc
import itertools
import signal
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from types import FrameType
from typing import Any

import pytest

from effectlog._core.engine.engine import PendingFutures
from effectlog._core.runs.callers_thread import BlockedCaller, on_callers_thread
from effectlog._core.sync import Portal


@pytest.fixture(autouse=True)
def _no_collection() -> Iterator[None]:
    """Python discards an exception that is raised in a finalizer, even an interrupt."""
    gc.disable()
    yield
    gc.enable()


def is_interrupted_before_the_wait(portal: Portal, line: int, *, begun_first: bool) -> bool:
    """Interrupt a call at the given line of its submission, in any function, and check that it stops."""
    begun, ended, go_on = threading.Event(), threading.Event(), threading.Event()
    loop = portal._running()
    left, submitting, waits = line, False, False

    async def send() -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    async def settle() -> None:
        for _ in range(3):
            await asyncio.sleep(0)

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal left, submitting, waits
        submitting |= frame.f_code is PendingFutures.add_unsubmitted.__code__
        waits |= frame.f_code is BlockedCaller.result.__code__
        # An exception from a trace function can skip the release of a lock, where no signal can.
        if frame.f_code.co_filename in (threading.__file__, Future.result.__code__.co_filename) and not waits:
            return None
        left -= submitting and event == "line"
        if left >= 0 and not waits:
            return trace
        if begun_first:
            asyncio.run_coroutine_threadsafe(settle(), loop).result()
        raise KeyboardInterrupt

    def release_the_loop(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_code is threading.Event.wait.__code__:
            go_on.set()

    if not begun_first:
        loop.call_soon_threadsafe(go_on.wait)
    coroutine, tracing = send(), sys.gettrace()
    sys.setprofile(release_the_loop)
    sys.settrace(trace)
    try:
        with pytest.raises(KeyboardInterrupt):
            portal.call(coroutine, "send()")
    finally:
        sys.settrace(tracing)
        sys.setprofile(None)
        go_on.set()
    stopped = ended.is_set()
    portal.call(settle(), "settle()")
    assert stopped or not begun.is_set(), f"it goes on after an interrupt at line {line}"
    return not waits


@pytest.mark.parametrize("begun_first", [True, False], ids=["the loop is quick", "the loop is busy"])
def test_an_interrupt_at_any_line_of_the_submission_stops_the_call(begun_first: bool) -> None:
    portal = Portal()
    try:
        for line in itertools.count():
            if not is_interrupted_before_the_wait(portal, line, begun_first=begun_first):
                break
    finally:
        portal.close()
    assert line > 10


def is_interrupted_at(portal: Portal, step: int, function: Any) -> bool:
    """Interrupt a call where Python handles signals: as a function begins, and as a built-in one returns."""
    running, steps = [], itertools.count()

    async def send() -> None:
        running.append(True)
        try:
            with contextlib.suppress(KeyError):
                await on_callers_thread(function)
        finally:
            running.clear()

    def interrupt(frame: FrameType, event: str, _: object) -> None:
        if event in ("call", "c_return") and next(steps) == step:
            raise KeyboardInterrupt

    coroutine = send()
    try:
        sys.setprofile(interrupt)
        portal.call(coroutine, "send()")
    except KeyboardInterrupt:
        assert not running, f"it goes on after an interrupt at step {step}"
        # While the error is alive, as it is when a ``with`` block closes the log.
        assert portal.call(asyncio.sleep(0, "usable"), "sleep()") == "usable"
        coroutine.close()
        return True
    finally:
        sys.setprofile(None)
    assert next(steps) <= step, f"the interrupt at step {step} was swallowed"
    return False


@pytest.mark.parametrize("function", [list, {}.popitem], ids=["returns", "raises"])
def test_an_interrupt_anywhere_reaches_the_caller_and_leaves_no_lock_held(function: Any) -> None:
    portal = Portal()
    portal.call(asyncio.sleep(0), "sleep()")
    steps = next(step for step in itertools.count() if not is_interrupted_at(portal, step, function))
    portal.close()  # Not after a failure: a held lock would block this beyond the test's time limit.
    assert steps > 30


def test_an_interrupt_that_does_not_wake_the_caller_stops_the_call() -> None:
    """A signal wakes no wait if it arrives just before the wait begins, or on another thread."""
    caller, sent = threading.get_ident(), []

    async def send() -> None:
        while sys._current_frames()[caller].f_code is not BlockedCaller._next_job.__code__:
            await asyncio.sleep(0)
        _thread.interrupt_main()
        await asyncio.sleep(20)
        sent.append(True)

    handler = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores it.
    try:
        with contextlib.closing(Portal()) as portal, pytest.raises(KeyboardInterrupt):
            portal.call(send(), "send()")
    finally:
        signal.signal(signal.SIGINT, handler)
    assert not sent
