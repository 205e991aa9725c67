"""Waits between checks of an effect in doubt, and tracks the elapsed time across attempts.

The run is parked only if it has no other active work. The wait ends early if the doubt is resolved elsewhere.
On the same machine, elapsed time is measured with the boot clock, which can't be adjusted.
"""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct

from effectlog.attempt.concurrent_work import Parking
from effectlog.attempt.marks import post_mark
from effectlog.attempt.stop_reason import StopReason
from effectlog.effects.doubt.doubt import DEFAULT_SETTLE
from effectlog.effects.sync_or_async import Reread, Sleep
from effectlog.effects.waits.parking import park
from effectlog.effects.waits.waits import PARK_AFTER, store_now
from effectlog.errors import StoreError
from effectlog.model import MarkKind
from effectlog.store import commands as c
from effectlog.store.rules.effects import LOOK_AGAIN_PREFIX

if TYPE_CHECKING:
    from effectlog.attempt.attempt import Attempt
    from effectlog.effects.call_state import CallState
    from effectlog.effects.sync_or_async import Operations
    from effectlog.model import ErrorInfo
    from effectlog.store.rows import EffectRow

LONGEST_OUTAGE = 86_400.0
"""Seconds to keep retrying a look-up that raises every time."""
_LOOK = 5.0
"""Seconds between checks for an outside decision while a call waits in the worker."""


_KEPT = {"sent": "sent_since", "asked": "asked_since", "answered": "unknown_since", "dead": "dead_since"}
"""Maps mark names to the ``CallState`` timestamps that are carried from one attempt to the next."""


class _Moment(Struct, frozen=True):
    """A point in time, measured by both the store's clock and this machine's boot clock."""

    wall: float
    boot: float
    boot_id: str


_moment = msgspec.json.Decoder(_Moment).decode
_encode = msgspec.json.Encoder().encode


def wait(state: CallState, effect: EffectRow, seconds: float, why: ErrorInfo | None = None) -> Operations:
    """Wait for ``seconds``, or until the effect's row changes. ``park_for`` may park the run meanwhile."""
    attempt, end, left = state.attempt, time.monotonic() + seconds, seconds
    parking = Parking(attempt, own_calls=1)
    attempt.resting.open(effect.key, end, rests=True, binds=state.binds)
    while left > 0 and attempt.stop_reason is None:
        park_for(state, effect, left, why, parking)
        yield Sleep(attempt, min(left, _LOOK))
        left = end - time.monotonic()
        if left > 0 and (yield from reread_effect(state, effect)):
            return
    if attempt.stop_reason in (StopReason.HELD, StopReason.WAITING):
        remember(state, effect)


def park_for(
    state: CallState,
    effect: EffectRow,
    seconds: float,
    why: ErrorInfo | None = None,
    parking: Parking | None = None,
) -> None:
    """Park the run and raise RunWaiting if the wait exceeds ``PARK_AFTER`` and the run is otherwise idle.

    ``why`` is the error shown to operators while the run is parked.
    """
    parking = parking or Parking(state.attempt, own_calls=1)
    if seconds <= PARK_AFTER or parking.blocked_by():
        return
    key, until = state.attempt.resting.first()  # Another effect may be looked up sooner.
    if (left := until - time.monotonic()) > PARK_AFTER:
        remember(state, effect)
        state.attempt.waits.why = why
        park(state.attempt, c.Wait(MarkKind.DOUBT, key, delay=left), parking)


def reread_effect(state: CallState, effect: EffectRow) -> Operations:
    """Reread the effect and return whether it changed: an operator or an earlier owner may update it."""
    with contextlib.suppress(StoreError):  # Safe: the store checks again before any request.
        state.attempt.learn((yield Reread(state.attempt, effect.key)))
    return state.effect is None or state.effect.version != effect.version


# --- from one attempt to the next --------------------------------------------------------------


def remember(state: CallState, effect: EffectRow) -> None:
    """Record each of the doubt's timestamps once, in the same batch that parks the run."""
    attempt = state.attempt
    settle = state.settle(effect, otherwise=DEFAULT_SETTLE)
    left = attempt.settle_left(effect, settle, also_own=True, known=state.sent_since)
    state.sent_since = time.monotonic() + left - settle
    for name, attribute in _KEPT.items():
        key, moment = _key(attempt, effect, name), getattr(state, attribute)
        if moment is not None and (MarkKind.DOUBT, key) not in attempt.waits.marks:
            value = _encode(_at(attempt, moment))
            post_mark(attempt, c.Mark(attempt.run_id, MarkKind.DOUBT, key, value=value, fence=attempt.fence))


def recall(state: CallState, effect: EffectRow) -> None:
    """Load the timestamps that earlier attempts recorded for the same doubt."""
    for name, attribute in _KEPT.items():
        mark = state.attempt.waits.marks.get((MarkKind.DOUBT, _key(state.attempt, effect, name)))
        if mark is not None and getattr(state, attribute) is None:
            moment = _moment(mark.value or b"")
            setattr(state, attribute, time.monotonic() - _ago(state.attempt, moment))


def look_ups_requested(attempt: Attempt, effect: EffectRow) -> int:
    """Return how many times an operator has requested a new look-up of this effect."""
    return sum(
        kind is MarkKind.DOUBT and key.startswith(LOOK_AGAIN_PREFIX) and key.split(":", 2)[2] == effect.key
        for kind, key in attempt.waits.marks
    )


def _key(attempt: Attempt, effect: EffectRow, name: str) -> str:
    """Return the mark key for a doubt's timestamp. Each new request or requested look-up changes the key.

    The request count alone isn't unique, because it drops when a request turns out not to have been made. The
    "sent" key also changes when an old request returns: a suspended owner may only just have sent it.
    """
    doubt = f"{effect.attempt}.{effect.requests}.{look_ups_requested(attempt, effect)}"
    if name == "sent":
        doubt += "".join(f".{number}" for number in effect.executing)
    return f"{name}:{doubt}:{effect.key}"


def _at(attempt: Attempt, moment: float) -> _Moment:
    ago, clock = time.monotonic() - moment, attempt.engine.store.clock
    return _Moment(store_now(attempt) - ago, clock.boot() - ago, clock.identity)


def _ago(attempt: Attempt, moment: _Moment) -> float:
    clock = attempt.engine.store.clock
    same = moment.boot_id == clock.identity
    return max(0.0, clock.boot() - moment.boot if same else store_now(attempt) - moment.wall)
