"""Warns of an effect that starts in the error handler of another effect, which may have been applied.

A task that chose ``hold`` or a look-up wants no duplicate. Paying a second provider in the handler makes one.
"""

from __future__ import annotations

import ast
import asyncio
import linecache
import sys
import threading
from typing import TYPE_CHECKING

from effectlog.attempt.calls import Unanswered, running_loop
from effectlog.model import EffectState
from effectlog.user_warnings import warn

if TYPE_CHECKING:
    from collections.abc import Iterator

    from effectlog.attempt.attempt import Attempt
    from effectlog.decorators.spec import EffectCall


def watch_for_fallback(attempt: Attempt, call: EffectCall) -> None:
    """Note a call that must not be duplicated. ``Call.run`` notes how it ends."""
    if not _is_replay(attempt, call):
        attempt.unanswered[call.key] = Unanswered(call.spec.name, _caller())


def warn_of_fallback(attempt: Attempt, call: EffectCall) -> None:
    """Check a call on its caller's stack, where Python knows which exception is being handled."""
    handled, unanswered = sys.exception(), attempt.unanswered
    if handled is None:
        for key, other in list(unanswered.items()):
            if other.cancelled:  # The task has moved on, so a later timeout is about something else.
                unanswered.pop(key, None)
        return
    if call.spec.after_doubt or _is_replay(attempt, call):
        return
    errors = list(_chain(handled))
    for key, other in list(unanswered.items()):
        if key == call.key or not _is_handled(attempt, key, other, errors) or not _in_except_block(handled):
            continue
        if attempt.runtime.is_first("fallback", call.spec.name, other.name):
            warn(
                f"effect {call.spec.name} starts in the 'except' block that handles an error or a timeout of "
                f"effect {key!r} ({other.name}) of run {attempt.run_id}, which may have been applied. If it is "
                "a fallback, both may happen: catch only errors that prove a failure, and declare them in "
                "not_applied= or final=. If it does no harm, as an alert, declare it with after_doubt=True, "
                "or call it after the block",
                **attempt.extra,
            )
        return


def _is_replay(attempt: Attempt, call: EffectCall) -> bool:
    return (effect := attempt.journal.get(call.key)) is not None and effect.settled_for_good


def _caller() -> object:
    return threading.get_ident() if running_loop() is None else asyncio.current_task()


def _is_handled(attempt: Attempt, key: str, call: Unanswered, errors: list[BaseException]) -> bool:
    """Whether the errors come from this call or from giving up on it, and its request may be applied."""
    effect = attempt.journal.get(key)
    if effect is None or effect.state is EffectState.FAILED:
        return False
    if call.error is not None and not call.cancelled:
        return effect.unsettled and any(error is call.error for error in errors)
    # Nothing links a timeout to the call that it ended, and a sibling's call in flight is unrelated.
    timed_out = any(isinstance(error, TimeoutError) for error in errors)
    return timed_out and (call.cancelled or call.caller == _caller() or attempt.waits.in_way_of_body)


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Yield the error, and all errors that it wraps or follows."""
    seen: set[int] = set()
    left: list[BaseException | None] = [error]
    while left:
        if (one := left.pop()) is not None and id(one) not in seen:
            seen.add(id(one))
            yield one
            left += one.__cause__, one.__context__
            left += one.exceptions if isinstance(one, BaseExceptionGroup) else ()


def _in_except_block(handled: BaseException) -> bool:
    """Whether an ``except`` block has the error. ``finally`` and ``with`` only clean up while it passes."""
    if handled.__traceback__ is None:
        return True
    frame = handled.__traceback__.tb_frame
    try:
        source = ast.parse("".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals)))
    except (SyntaxError, ValueError):  # The file has changed since it was imported.
        return True
    handlers = (node for node in ast.walk(source) if isinstance(node, ast.ExceptHandler))
    return not source.body or any(one.lineno <= frame.f_lineno <= (one.end_lineno or 0) for one in handlers)
