"""Lets a call wait in the worker for a person while the attempt's other work makes progress.

This avoids cancelling concurrent work, and the answer may arrive meanwhile. Only the answer or the end of the
attempt ends such a call. The call never raises an exception that would let the body run a fallback.
"""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING, NoReturn

from effectlog.attempt.concurrent_work import others_progressing
from effectlog.attempt.in_flight import running_loop
from effectlog.attempt.stop_reason import StopReason
from effectlog.effects.doubt.doubt import look_up_again
from effectlog.effects.doubt.waits_in_doubt import LONGEST_OUTAGE, remember
from effectlog.effects.sync_or_async import ReadRun, Sleep
from effectlog.errors import EffectHeld, StoreError

if TYPE_CHECKING:
    from collections.abc import Callable

    from effectlog.effects.call_state import CallState
    from effectlog.effects.sync_or_async import Operations
    from effectlog.errors import EffectLogControl

_LOOK = 0.1
"""Seconds between checks that the attempt's other work is still making progress."""


def rest(state: CallState, why: str, is_answered: Callable[[], bool]) -> Operations:
    """Wait for an answer to be recorded. End the attempt as held once its other work stops progressing.

    Raises EffectHeld, or the matching control signal if the attempt ends for another reason.
    """
    attempt, key = state.attempt, state.call.key
    attempt.resting.open(key, rests=True)
    if (yield from _is_answered_in_place(state, is_answered)):
        attempt.resting.open(key)
        return
    if attempt.stop_reason is None:
        attempt.leave_resting(f"effect {key!r} {why}")
    raise _signal(state, why)


def _is_answered_in_place(state: CallState, is_answered: Callable[[], bool]) -> Operations:
    """Poll for the answer. Return False once other work stops progressing or the attempt ends."""
    attempt = state.attempt
    while attempt.stop_reason is None and _may_stay(state):
        yield Sleep(attempt, _LOOK)
        if attempt.resting.is_time_to_look():
            with contextlib.suppress(StoreError):  # Safe: the store checks again before any request.
                yield ReadRun(attempt)
        if is_answered():
            return True
    return False


def _may_stay(state: CallState) -> bool:
    """Whether the call may keep waiting. A sync effect on the event loop may not: it blocks other work."""
    on_loop = not state.spec.is_async and running_loop() is not None
    return not on_loop and others_progressing(state.attempt)


def leave(state: CallState) -> NoReturn:
    """End the attempt because the caller was cancelled. The next attempt resumes the approval or doubt.

    If the caller keeps timing out before the doubt is resolved, the effect is eventually held.
    """
    attempt, effect, now = state.attempt, state.effect, time.monotonic()
    if effect is not None and effect.unsettled and not attempt.resting.doubts.get(effect.key):
        state.asked_since = state.asked_since or now
        waited = now - state.asked_since
        if waited > max(state.spec.lookup_budget, LONGEST_OUTAGE):
            attempt.resting.doubts[effect.key] = f"its caller has left it repeatedly for {waited:.0f} s"
            attempt.resting.open(effect.key)
        else:
            remember(state, effect)
            attempt.waits.why = state.look_up_error
            pause = now + look_up_again(state.asked + 1, since=waited)
            asked_for = attempt.resting.until(effect.key)
            attempt.resting.open(effect.key, asked_for if asked_for > now else pause)
    if attempt.stop_reason is None:
        attempt.leave_resting(f"the caller of effect {state.call.key!r} was cancelled")
    raise _signal(state, "waits for an answer, and its caller was cancelled")


def _signal(state: CallState, why: str) -> EffectLogControl:
    """Return the control signal for a call that ends without an answer."""
    attempt, key = state.attempt, state.call.key
    if attempt.stop_reason is not StopReason.HELD:
        return attempt.signal()
    return EffectHeld(f"effect {key!r} of run {attempt.run_id} {why}", effect_key=key)
