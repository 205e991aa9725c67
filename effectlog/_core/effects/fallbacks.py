"""Notices an effect that starts in the error handler of another effect, which may have been applied.

If the handler is for a timeout and the other call has returned, the run is released, and its next attempt
replays that call. If the other effect has ``hold`` or a look-up and is in doubt, the fallback warns.
"""

from __future__ import annotations

import ast
import asyncio
import gc
import linecache
import sys
import threading
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from effectlog._base.error_info import with_causes
from effectlog._base.model import EffectState
from effectlog._base.user_warnings import warn
from effectlog._core.attempt.calls import running_loop
from effectlog._core.attempt.concurrent_work import release_for_replay

if TYPE_CHECKING:
    from effectlog._core.attempt.attempt import Attempt
    from effectlog._core.attempt.calls import Unanswered
    from effectlog._core.decorators.spec import EffectCall


def caller() -> object:
    """Return the running asyncio task, or the ident of a thread that runs no event loop."""
    loop = running_loop()
    return threading.get_ident() if loop is None else asyncio.current_task(loop)


def check_fallback(attempt: Attempt, call: EffectCall, me: object) -> None:
    """Check a call on the stack of its caller ``me``, where Python knows which exception is being handled."""
    handled, of_body = sys.exception(), me == attempt.waits.body
    if handled is None and not of_body:
        handled, of_body = _handled_by_body(attempt), True  # A handler may use a thread or another task.
    if handled is None:
        _move_on(attempt, me)
        return
    if (own := attempt.journal.get(call.key)) is not None and own.settled_for_good:
        return
    errors = with_causes(handled)
    timed_out = any(isinstance(error, TimeoutError) for error in errors)
    for key, other in list(attempt.unanswered.items()):
        # Nothing links a timeout to the call that it ended, but a sibling's call in flight is unrelated.
        given_up = (
            timed_out and other.error is None and (key in attempt.given_up or of_body or other.caller == me)
        )
        if key == call.key or not (given_up or any(error is other.error for error in errors)):
            continue
        if not _in_except_block(handled):
            return
        if given_up and not other.replaced and attempt.has_returned(key):
            release_for_replay(attempt)
            return
        other.replaced = True
        if other.binds and not call.spec.after_doubt and _is_in_doubt(attempt, key):
            _warn(attempt, call, key, other)


def _move_on(attempt: Attempt, me: object) -> None:
    """Forget the calls that this caller has given up, because its next timeout is about something else."""
    for key in attempt.given_up.copy():
        other = attempt.unanswered.get(key)
        if other is None or me in (other.caller, attempt.waits.body):
            attempt.given_up.discard(key)
            attempt.unanswered.pop(key, None)


def _is_in_doubt(attempt: Attempt, key: str) -> bool:
    return (effect := attempt.journal.get(key)) is not None and effect.state is EffectState.STARTED


def _warn(attempt: Attempt, call: EffectCall, key: str, other: Unanswered) -> None:
    if attempt.runtime.is_first("fallback", call.spec.name):
        beside = sys.exception() is None  # Then the stack may have no line of the user's.
        warn(
            f"effect {call.spec.name} starts in the 'except' block that handles an error or a timeout of "
            f"effect {key!r} ({other.name}) of run {attempt.run_id}, which may have been applied. If it is a "
            "fallback, both may happen: catch only errors that prove a failure, and declare them in "
            "not_applied= or final=. If it does no harm, as an alert, declare it with after_doubt=True, or "
            "call it after the block",
            call.function if beside else None,
            **attempt.extra,
        )


# --- What Python is handling --------------------------------------------------------------------------------


def _handled_by_body(attempt: Attempt) -> BaseException | None:
    """Return the exception that the task's body is handling, on another thread or while it awaits."""
    body = attempt.waits.body
    if isinstance(body, asyncio.Task) and asyncio.current_task(body.get_loop()) is not body:
        handled, coroutine = None, body.get_coro()
        while hasattr(coroutine, "cr_await"):
            last = gc.get_referents(coroutine)[-1]  # A coroutine that handles an exception lists it last.
            handled = last if issubclass(type(last), BaseException) else handled
            coroutine = coroutine.cr_await
        return handled
    thread = body if isinstance(body, int) else attempt.waits.loop_thread
    found: Any = sys._current_exceptions().get(thread)  # noqa: SLF001 - documented, despite its name
    return found[1] if isinstance(found, tuple) else found  # type: ignore[no-any-return]  # a tuple before 3.12


def _in_except_block(handled: BaseException) -> bool:
    """Whether an ``except`` block has the error. ``finally`` and ``with`` only clean up while it passes."""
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
    except (SyntaxError, ValueError):
        return None
    return [range(one.lineno, (one.end_lineno or 0) + 1) for one in handlers] if source else None
