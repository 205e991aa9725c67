"""Keeps requests within the destination's rate limit and honours its requests to slow down.

A call waits in the worker if its delay is short or the run has other active work. Otherwise the run is
parked. A slot does not guarantee permission to send: every check is repeated after the wait.
"""

from __future__ import annotations

import inspect
import time
from typing import TYPE_CHECKING

from effectlog._base.model import MarkKind
from effectlog._core.attempt.calls import running_task
from effectlog._core.attempt.concurrent_work import Parking
from effectlog._core.clients.read_errors import slow_down_delay_of
from effectlog._core.effects.parking import PARK_AFTER, blocked, park
from effectlog._core.effects.sync_or_async import Commit, Sleep
from effectlog._core.effects.waits import store_now
from effectlog.store import commands as c

if TYPE_CHECKING:
    from effectlog._base.contract import Destination
    from effectlog._core.attempt.attempt import Attempt
    from effectlog._core.effects.journal import CallState

_SINCE = time.time()
"""Roughly when this process opened its stores. If processes disagree on a rate, the newer process wins."""
EARLY = 0.5
"""Seconds before its slot at which a parked run resumes. Resuming late would waste rate limit capacity."""
_CHECK_STOP, _CHECK_OTHERS = 3.0, 0.1
"""Seconds between a stopped call's checks whether the stop has ended, and whether it can park its run."""
HONOURED_FOR = 86_400.0
"""Slow-down responses use up no attempts for this many seconds after an effect's first request."""


def limit_of(state: CallState, contract: Destination) -> c.Limit:
    """Return the rate limit that the call's next request counts against."""
    name, rate = contract.limit_name, contract.rate
    waited = state.attempt.run.row.waited
    if waited is not None and waited.key == name:
        state.attempt.run.row.waited = None  # A slot covers only one request.
        state.lane = waited.lane
    if rate is None:
        return c.Limit(name, lane=state.lane)
    return c.Limit(name, rate.interval, rate.burst, _SINCE, state.lane)


async def wait_for_slot(state: CallState, turn: c.Turn) -> None:
    """Wait until the call may check the rate limit again."""
    attempt, contract = state.attempt, state.spec.destination
    assert contract is not None  # noqa: S101 - only a contract has a rate limit
    state.lane = turn.lane
    name, parking = contract.limit_name, state.parking or Parking(attempt, own_calls=1)
    slot = end = time.monotonic() + turn.delay
    if turn.stopped:
        # A stop may last for hours, so concurrent calls must not keep each other in the worker.
        attempt.resting.paused[state.call.key], state.parking = (running_task(), name), parking
        end = min(slot, time.monotonic() + _CHECK_STOP)
    what = f"the {'pause' if turn.stopped else 'rate'} of {name}"
    try:
        while (now := time.monotonic()) < end:
            # A call that waits for something else parks the run itself, because it may be due much sooner.
            idle = len(attempt.resting.callers())
            defers = turn.stopped and idle > len(attempt.resting.paused)
            if slot - now > PARK_AFTER and not defers and not blocked(attempt, what, parking):
                delay = slot - now - EARLY
                if turn.stopped and _must_recheck(attempt, name):
                    delay = min(delay, attempt.recheck_in)
                wait = c.Wait(MarkKind.RATE, name, delay=delay, lane=turn.lane, stopped=turn.stopped)
                park(attempt, wait, parking)
            await Sleep(attempt, min(end - now, _CHECK_OTHERS if turn.stopped else PARK_AFTER))
            if turn.stopped and attempt.under_way <= idle:
                attempt.resting.count_pause(now)
            attempt.check_open()
    finally:
        attempt.resting.paused.pop(state.call.key, None)


def _must_recheck(attempt: Attempt, name: str) -> bool:
    """Whether the run also waits for another destination, or may have no worker to reassign unused slots."""
    several = any(other != name for _, other in list(attempt.resting.paused.values()))
    return several or not attempt.host.is_worker


async def count_look_up(state: CallState) -> bool:
    """Count a look-up against the rate limit. Return False after a wait: the caller must then start over."""
    if state.spec.destination is None:
        return True
    outcome = await Commit(state.attempt, c.CountLookUp(limit_of(state, state.spec.destination)))
    if isinstance(outcome, c.Refused) and outcome.turn is not None:
        await wait_for_slot(state, outcome.turn)
        return False
    state.lane, state.parking, state.probes = None, None, isinstance(outcome, c.Probing)
    return True


def is_stale(state: CallState, reserved_at: float) -> bool:
    """Whether this process was suspended for so long that other callers have used its rate limit slot.

    The threshold doubles each time it is exceeded, so that a slow machine eventually sends the request.
    """
    rate = None if state.spec.destination is None else state.spec.destination.rate
    if rate is None or time.monotonic() - reserved_at < rate.per.total_seconds() * 2**state.stale:
        return False
    state.stale += 1
    return True


def note_slow_down(state: CallState, error: BaseException) -> bool:
    """Apply a destination's slow-down request to all callers. Return True if the error costs no attempt."""
    attempt, contract, effect = state.attempt, state.spec.destination, state.effect
    pause = slow_down_delay_of(error)
    if not pause or contract is None:
        return False
    concerns_all: object = contract.concerns_all(error)
    if inspect.isawaitable(concerns_all):
        if inspect.iscoroutine(concerns_all):
            concerns_all.close()
        what = f"concerns_all= of {contract.name}"
        attempt.warn(what, f"{what} returned an awaitable, which counts as False; declare it without 'async'")
        return False
    if not concerns_all:
        return False
    attempt.engine.post(
        c.SlowDownAll(contract.limit_name, pause), until=attempt.lease_until, resolve=lambda *_: None
    )
    if effect is not None and store_now(attempt) - effect.started_at > HONOURED_FOR:
        return False
    attempt.waits.slowed = True
    return True
