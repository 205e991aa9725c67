"""Looks up an effect in doubt at its destination and records the result."""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from effectlog.clients.retry_after import retry_delay_of
from effectlog.codec import convert
from effectlog.effects.doubt import doubt
from effectlog.effects.doubt.waits_in_doubt import LONGEST_OUTAGE, wait
from effectlog.effects.rate_limits import count_look_up, note_slow_down
from effectlog.effects.sync_or_async import Ask, Commit, FindDead
from effectlog.error_info import describe
from effectlog.errors import ConfigurationError, DecodingError, EncodingError
from effectlog.model import Applied, NotApplied, Unknown
from effectlog.store import commands as c
from effectlog.store.rules.taken_back import BY_LOOK_UP
from effectlog.user_warnings import warn
from effectlog.validation import seconds

if TYPE_CHECKING:
    from collections.abc import Callable

    from effectlog.effects.call_state import CallState
    from effectlog.effects.sync_or_async import Operations
    from effectlog.store.rows import EffectRow

logger = logging.getLogger("effectlog")

_SHORTEST_ANSWER, _LONGEST_ANSWER = 1.0, 60.0
"""Bounds, in seconds, on the timeout of one look-up. Between them, the timeout is the look-up budget."""


class Proof(Struct, frozen=True):
    """The conditions for trusting a "not found" look-up: requests have settled, earlier owners are dead."""

    left: float
    """Seconds until earlier requests must be visible at the destination."""
    owner_dead: bool


def look_up(state: CallState, effect: EffectRow) -> Operations:
    """Run one look-up. Then resolve the effect, wait for the next look-up, or hold the effect."""
    if not (yield from count_look_up(state)):
        return
    # Check this before the look-up, because a request may arrive while the look-up runs.
    proof = yield from _miss_conditions(state, effect)
    asked_at = time.monotonic()
    answer = yield from _ask(state, effect)
    state.asked += 1
    state.attempt.observer.looked_up(effect, answer)
    if state.exists and isinstance(answer, NotApplied):
        answer = Unknown()  # The destination reported that the operation exists, so its index is lagging.
    match answer:
        case Applied(value):
            yield from _settle_applied(state, effect, value)
        case NotApplied(new_operation):
            state.unknown_since = None
            yield from _settle_not_applied(state, effect, proof, new_operation=new_operation)
        case Unknown(retry_after):
            left = _patience_left(state, asked_at)
            asked_for = _pause(retry_after, state.spec.look_up)
            pause = doubt.look_up_again(state.asked, asked_for, since=_since(state.asked_since))
            yield from wait(state, effect, min(pause, max(0.05, left)), state.look_up_error)


def _patience_left(state: CallState, asked_at: float) -> float:
    """Return the seconds left for further look-ups. Hold the effect if no time is left.

    The budget starts at the first ``Unknown`` result. A look-up that raises doesn't count as a result,
    because the provider may be down. Look-ups that raise are retried for a day, or for the budget if that is
    longer. A budget of 0 allows exactly one look-up, whatever its outcome.
    """
    error, budget = state.look_up_error, state.spec.lookup_budget
    state.asked_since = state.asked_since or asked_at
    if error is None:
        state.unknown_since = state.unknown_since or asked_at
        waited, why = _since(state.unknown_since), ""
    else:
        budget = max(budget, LONGEST_OUTAGE) if budget else 0.0
        waited, why = _since(state.asked_since), f"; it failed with {error.type}: {error.message}"
    if waited >= budget:
        state.hold(f"its look-up could not tell for {waited:.0f} s{why}")
    return budget - waited


def _since(moment: float | None) -> float:
    return 0.0 if moment is None else time.monotonic() - moment


def _pause(retry_after: Any, look_up: Callable[..., Any] | None) -> float | None:
    """Return the delay in seconds that a look-up requested, or None if it is missing or invalid."""
    try:
        return None if retry_after is None else seconds(retry_after, "Unknown(retry_after")
    except ConfigurationError as error:
        warn(str(error), look_up)
        return None


def _miss_conditions(state: CallState, effect: EffectRow) -> Operations:
    attempt = state.attempt
    settle = state.settle(effect, otherwise=doubt.DEFAULT_SETTLE)
    left = attempt.settle_left(effect, settle, also_own=True, known=state.sent_since)
    others = frozenset(
        earlier.owner for earlier in attempt.run.attempts if earlier.number in effect.executing
    )
    if not others:
        return Proof(left, owner_dead=True)
    if state.dead_since is None and others == (yield FindDead(attempt, others)):
        state.dead_since = time.monotonic()
    if state.dead_since is None:
        return Proof(left, owner_dead=False)
    # A suspended owner may have resumed and sent its request just before it died.
    return Proof(max(left, state.dead_since + settle - time.monotonic()), owner_dead=True)


def _ask(state: CallState, effect: EffectRow) -> Operations:
    assert state.spec.look_up is not None  # noqa: S101 - the look-up policy requires it
    assert state.spec.look_up_arguments is not None  # noqa: S101 - as above
    request, call = state.request_scope(effect), state.call
    request.sends_once = False
    timeout = min(max(_SHORTEST_ANSWER, state.spec.lookup_budget), _LONGEST_ANSWER)
    state.look_up_error = None
    try:
        args, kwargs = state.spec.look_up_arguments.arguments(call.instance, call.args, call.kwargs)
        answer = yield Ask(request, state.spec.look_up, args, kwargs, timeout)
    except Exception as error:
        note_slow_down(state, error)
        state.look_up_error = problem = describe(error)
        logger.warning(
            "effectlog: the look-up for effect %r of run %s failed, so the effect stays in doubt: %s: %s",
            call.key,
            state.attempt.run_id,
            problem.type,
            problem.message,
            extra=state.extra,
        )
        return Unknown(retry_delay_of(error) or None)
    if not isinstance(answer, Applied | NotApplied | Unknown):
        state.attempt.warn(
            f"look-up {state.spec.name}",
            f"the look-up of effect {state.spec.name} returned {type(answer).__qualname__}; return "
            "Applied(value), NotApplied() or Unknown(). It counts as Unknown",
        )
        return Unknown()
    return answer


def _settle_applied(state: CallState, effect: EffectRow, value: object) -> Operations:
    try:
        data, *_ = state.stored_form(convert(value, state.spec.returns.value))
    except (EncodingError, DecodingError) as error:
        state.hold(f"its look-up found the operation, but the value can't be the result: {error}")
    yield from _commit(state, effect, applied=True, result=data)


def _settle_not_applied(
    state: CallState, effect: EffectRow, proof: Proof, *, new_operation: bool
) -> Operations:
    if proof.left > 0:
        # The destination's index may be lagging, or the first request may still be in transit.
        state.asked_since = state.asked_since or time.monotonic()
        pause = doubt.look_up_again(state.asked, since=_since(state.asked_since))
        yield from wait(state, effect, min(proof.left, pause))
    elif not proof.owner_dead:
        state.hold("its look-up found nothing, but an earlier owner may still be alive and sending")
    else:
        yield from _commit(state, effect, applied=False, new_operation=new_operation)


def _commit(
    state: CallState,
    effect: EffectRow,
    *,
    applied: bool,
    result: bytes | None = None,
    new_operation: bool = False,
) -> Operations:
    outcome = yield Commit(
        state.attempt,
        c.SettleEffect(
            state.attempt.run_id,
            state.call.key,
            applied,
            by=BY_LOOK_UP,
            result=result,
            evidence=f"look-up in attempt {state.attempt.fence.attempt}",
            new_operation=new_operation,
            fence=state.attempt.fence,
            seen=effect.version,
        ),
    )
    if isinstance(outcome, c.EffectStored):
        state.attempt.learn(outcome.effect)
    elif isinstance(outcome, c.Refused):
        # The stored row wins, even if this attempt had predicted a later version.
        state.attempt.relearn(state.call.key, outcome.effect)
    if isinstance(outcome, c.Refused) and outcome.reason is c.Refusal.NOT_OWNER:
        raise state.attempt.lose()
