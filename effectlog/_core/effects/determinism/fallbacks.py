"""Notices an effect that starts in the ``except`` block for another effect, which may have been applied.

1. If the other effect is in doubt, and has ``"hold"`` or a look-up, the fallback warns ``fallback-in-doubt``.
This module ignores alerts, and ``finally`` blocks, which only the source file tells from ``except`` blocks::

    try:
        send_held("a", Lost)
    except TimeoutError:
        send("b")
    # Attempt 1 sends a, warns, sends b, is held.

2. If the block handles a timeout, but the other call has returned meanwhile, the fallback is not sent. The
run is released, and its next attempt gets that call's result::

    try:
        await too_late(send_async("a"))  # Raises TimeoutError although "a" has returned.
    except TimeoutError:
        await send_async("b")
    # Attempt 1 sends a. Attempt 2 sends nothing.
"""

from __future__ import annotations

import asyncio
import sys
import threading

from effectlog._base.error_info import with_causes
from effectlog._base.internals.handlers import handled_by_task, handled_by_thread, in_except_block
from effectlog._base.model import EffectState
from effectlog._base.user_warnings import warn
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.body import running_loop
from effectlog._core.attempt.calls import Unanswered
from effectlog._core.attempt.concurrent_work import release_for_replay
from effectlog._core.decorators.spec import EffectCall


def caller() -> object:
    """Return the running asyncio task, or the ident of a thread that runs no event loop."""
    loop = running_loop()
    return threading.get_ident() if loop is None else asyncio.current_task(loop)


def check_fallback(attempt: Attempt, call: EffectCall, me: object) -> None:
    """Check a call on the stack of its caller ``me``, where Python knows which exception is being handled."""
    if (handled := handled_error(attempt)) is None:
        _move_on(attempt, me)
        return
    of_body = me == attempt.body.runner or sys.exception() is None
    if (own := attempt.journal.get(call.key)) is not None and own.settled_for_good:
        return
    errors = with_causes(handled)
    timed_out = any(isinstance(error, TimeoutError) for error in errors)
    for key, other in list(attempt.calls.unanswered.items()):
        # Nothing links a timeout to the call that it ended, but a sibling's call in flight is unrelated.
        given_up = (
            timed_out
            and other.error is None
            and (key in attempt.calls.given_up or of_body or other.caller == me)
        )
        if key == call.key or not (given_up or any(error is other.error for error in errors)):
            continue
        if not in_except_block(handled):
            return
        if given_up and not other.replaced and attempt.has_returned(key):
            release_for_replay(attempt)
            return
        other.replaced = True
        if other.binds and not call.spec.after_doubt and _is_in_doubt(attempt, key):
            _warn(attempt, call, key, other)


def _move_on(attempt: Attempt, me: object) -> None:
    """Forget the calls that this caller has given up, because its next timeout is about something else."""
    for key in attempt.calls.given_up.copy():
        other = attempt.calls.unanswered.get(key)
        if other is None or me in (other.caller, attempt.body.runner):
            attempt.calls.given_up.discard(key)
            attempt.calls.unanswered.pop(key, None)


def _is_in_doubt(attempt: Attempt, key: str) -> bool:
    return (effect := attempt.journal.get(key)) is not None and effect.state is EffectState.STARTED


def _warn(attempt: Attempt, call: EffectCall, key: str, other: Unanswered) -> None:
    if attempt.runtime.is_first("fallback", call.spec.name):
        beside = sys.exception() is None  # Then the stack may have no line of the user's.
        warn(
            "fallback-in-doubt",
            f"effect {call.spec.name} starts in the 'except' block that handles an error or a timeout of effect "
            f"{key!r} ({other.name}) of run {attempt.run_id}, which may have been applied. Fall back only after an "
            "error in not_applied= or final=. Declare a harmless effect, such as an alert, with after_doubt=True",
            call.function if beside else None,
            **attempt.extra,
        )


def handled_error(attempt: Attempt) -> BaseException | None:
    """Return the exception that the caller is handling, or else the body's: a handler may use a thread."""
    handled = sys.exception()
    return _handled_by_body(attempt) if handled is None and caller() != attempt.body.runner else handled


def _handled_by_body(attempt: Attempt) -> BaseException | None:
    """Return the exception that the task's body is handling, on another thread or while it awaits."""
    body = attempt.body.runner
    if isinstance(body, asyncio.Task) and asyncio.current_task(body.get_loop()) is not body:
        return handled_by_task(body)
    return handled_by_thread(body if isinstance(body, int) else attempt.body.loop_thread)
