"""Observes reads of context variables, for which Python has no hook but the profiler's.

If the profiler no longer reports calls of ``ContextVar.get``, ``crash_matrix`` misses lost context. Tested in
``test_lost_context.py``.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import FrameType
from typing import Any

_OBSERVERS = frozenset({"logging", "loguru", "structlog", "opentelemetry", "sentry_sdk", "ddtrace"})
"""Packages that read context only to describe what happens."""


@contextlib.contextmanager
def watching_reads(note: Callable[[ContextVar[Any], str, str], None]) -> Iterator[None]:
    """Call ``note(variable, package, file)`` before code on this thread or a new one reads a variable."""
    watching = True

    def profile(frame: FrameType, event: str, called: Any) -> None:
        if not watching:  # A pool's thread has outlived the block.
            sys.setprofile(None)
        elif event == "c_call" and type(getattr(called, "__self__", None)) is ContextVar:
            callers = list(_callers(frame))
            if called.__name__ == "get" and callers and _OBSERVERS.isdisjoint(callers):
                note(called.__self__, callers[0], frame.f_code.co_filename)

    if sys.getprofile() is not None or threading.getprofile() is not None:
        yield  # A profiler is at work, and one that is written in C can't be put back.
        return
    sys.setprofile(profile)
    threading.setprofile(profile)
    try:
        yield
    finally:
        sys.setprofile(None)
        threading.setprofile(None)
        watching = False


def _callers(frame: FrameType | None) -> Iterator[str]:
    """Yield the top-level package of each frame, outwards up to the first of effectlog's."""
    while frame and (package := str(frame.f_globals.get("__name__")).partition(".")[0]) != "effectlog":
        yield package
        frame = frame.f_back
