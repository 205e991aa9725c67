"""Finds out which exception other code is handling and where, or whether a signal handler has raised one."""

from __future__ import annotations

import ast
import asyncio
import gc
import inspect
import linecache
import signal
import sys
from functools import lru_cache
from types import FrameType
from typing import Any

from effectlog._base.internals.of_clients import _frames


def handled_by_task(task: asyncio.Task[Any]) -> BaseException | None:
    """Return the exception that an asyncio task is handling while it awaits.

    ``sys.exception`` knows only the running code. If the collector's order changes, a fallback that the
    handler starts on a thread or in another task gets no warning. Tested in ``test_duplicate_warnings.py``.
    """
    handled = None
    coroutine: Any = task.get_coro()
    while hasattr(coroutine, "cr_await"):
        last = gc.get_referents(coroutine)[-1]  # A coroutine that handles an exception lists it last.
        handled = last if issubclass(type(last), BaseException) else handled
        coroutine = coroutine.cr_await
    return handled


def handled_by_thread(thread: int) -> BaseException | None:
    """Return the exception that the thread with this ident is handling.

    If the result changes its form, such a fallback gets no warning either. Tested in
    ``test_duplicate_warnings.py``.
    """
    return sys._current_exceptions().get(thread)  # noqa: SLF001 - documented, despite its name


def in_except_block(handled: BaseException) -> bool:
    """Whether an ``except`` block has the error. ``finally`` and ``with`` only clean up while it passes.

    Python doesn't tell these blocks apart, so this reads the source. Without it, an effect that cleans up
    counts as a fallback. Tested in ``test_duplicate_warnings.py``.
    """
    if handled.__traceback__ is None:
        return True
    frame = handled.__traceback__.tb_frame
    blocks = _except_blocks("".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals)))
    return blocks is None or any(frame.f_lineno in block for block in blocks)


@lru_cache(maxsize=8)
def _except_blocks(source: str) -> list[range] | None:
    """Return the lines of each ``except`` block, or None if the source is missing or has changed."""
    try:
        handlers = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.ExceptHandler)]
    except SyntaxError, ValueError:
        return None
    return [range(one.lineno, (one.end_lineno or 0) + 1) for one in handlers] if source else None


def raised_by_signal_handler(error: BaseException) -> bool:
    """Whether a signal handler has raised the error into the code that it interrupted.

    Python doesn't mark such an error, but it passes each handler the interrupted frame. If that changes, a
    handler's ``sys.exit`` counts as the task's own. Tested in ``test_signal_exits.py``.
    """
    return any(map(_is_signal_handler, _frames(error)))


def _is_signal_handler(frame: FrameType) -> bool:
    names, rest, _, values = inspect.getargvalues(frame)
    if any(name not in values for name in names):  # Some style guides advise ``del signum, frame``.
        handlers = map(signal.getsignal, signal.valid_signals())
        return any(getattr(one, "__code__", None) is frame.f_code for one in handlers)
    more = values.get(rest or "")
    given = (*map(values.get, names), *(more if type(more) is tuple else ()))
    return frame.f_back is not None and any(one is frame.f_back for one in given)
