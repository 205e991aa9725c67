"""Danger: Ctrl-C reaches the caller of ``log.sync``, while the call that it interrupted goes on sending."""

from __future__ import annotations

import asyncio
import itertools
import sys
import threading
from concurrent.futures import Future
from types import FrameType
from typing import Any

import pytest

from effectlog._core.runs.callers_thread import BlockedCaller
from effectlog._core.sync import Portal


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
        submitting |= frame.f_code is asyncio.run_coroutine_threadsafe.__code__
        waits |= frame.f_code is BlockedCaller.result_of.__code__
        # An exception from a trace function can skip the release of a lock, as that of a signal can't.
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
