"""Keeps requests within the destination's rate limit and honours its requests to slow down.

A call waits in the worker if its delay is short or the run has other active work. Otherwise the run is
parked. A slot does not guarantee permission to send: every check is repeated after the wait.
"""

from __future__ import annotations

import inspect
import time

from effectlog._base.contract import Destination
from effectlog._base.model import MarkKind
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.body import running_task
from effectlog._core.attempt.concurrent_work import Parking
from effectlog._core.client_errors.read_errors import slow_down_delay_of
from effectlog._core.decorators.registry import rank_of
from effectlog._core.effects.call_state import CallState
from effectlog._core.effects.parking import LONGEST_BESIDE, PARK_AFTER, blocked, park
from effectlog._core.effects.sync_or_async import ShieldedCommit, Sleep
from effectlog._core.effects.waits import store_now
from effectlog.clock import Clock
from effectlog.store import commands as c
from effectlog.store.rows import LimitRow

_SINCE = time.time()
"""Roughly when this process opened its stores. If processes disagree on a rate, the newer process wins."""
EARLY = 0.5
"""Seconds before its slot at which a parked run resumes. Resuming late would waste rate limit capacity."""
_CHECK_STOP, _CHECK_OTHERS = 3.0, 0.1
"""Seconds between a stopped call's checks whether the stop has ended, and whether it can park its run."""
_FAIR_STAY = 3.0
"""Seconds beyond one request's turn. A longer stay would hold up urgent tasks and shutdowns."""
HONOURED_FOR = 86_400.0
"""Slow-downs and failed probes use up no attempts for this many seconds after an effect's first request."""


def limit_of(state: CallState, contract: Destination) -> c.Limit:
    """Return the rate limit that the call's next request counts against."""
    name, rate, rank = contract.limit_name, contract.rate, rank_of(state.attempt.task)
    waited = state.attempt.run.row.waited
    if waited is not None and waited.key == name:
        state.attempt.run.row.waited = None  # A slot covers only one request.
        state.lane = waited.lane
    if rate is None:
        return c.Limit(name, lane=state.lane, rank=rank)
    return c.Limit(name, rate.interval, rate.burst, _SINCE, state.lane, rank)


class _ShieldedSleep(Sleep):
    shielded = True


async def wait_for_slot(
    state: CallState, turn: c.Turn, sleep: type[Sleep] = Sleep, *, of: Destination | None = None
) -> None:
    """Wait until the call may check the rate limit again, by default that of its destination."""
    attempt, contract = state.attempt, of or state.spec.destination
    assert contract is not None  # noqa: S101 - only a contract has a rate limit
    state.lane = turn.lane
    name, parking = contract.limit_name, state.parking or Parking(attempt, own_calls=1)
    slot = end = time.monotonic() + turn.delay
    if turn.stopped:
        # A stop may last for hours, so concurrent calls must not keep each other in the worker.
        attempt.suspended.paused[state.call.key], state.parking = (running_task(), name), parking
        end = min(slot, time.monotonic() + _CHECK_STOP)
    what = f"the {'pause' if turn.stopped else 'rate'} of {name}"
    stays = PARK_AFTER if turn.stopped else _longest_stay(attempt, contract)
    try:
        while (now := time.monotonic()) < end:
            # A call that waits for something else parks the run itself, because it may be due much sooner.
            idle = len(attempt.suspended.callers())
            defers = turn.stopped and idle > len(attempt.suspended.paused)
            if slot - now > stays and not defers and not blocked(attempt, what, parking):
                delay = slot - now - EARLY
                if turn.stopped and _must_recheck(attempt, name):
                    delay = min(delay, attempt.recheck_in)
                wait = c.Wait(MarkKind.RATE, name, delay=delay, lane=turn.lane, stopped=turn.stopped)
                park(attempt, wait, parking)
            await sleep(attempt, min(end - now, _CHECK_OTHERS if turn.stopped else PARK_AFTER))
            if turn.stopped and attempt.calls.under_way <= idle:
                attempt.suspended.count_pause(now)
            attempt.check_open()
    finally:
        attempt.suspended.paused.pop(state.call.key, None)


def _longest_stay(attempt: Attempt, contract: Destination) -> float:
    """Return the longest wait for a slot that doesn't park the run.

    A parked run makes room for the next, whose slot is later still, until the whole backlog has parked and
    the keys take no more turns. So a fair task's runs stay, if its ``concurrency=`` keeps them few.
    """
    task, rate = attempt.task, contract.rate
    per_second = 1 if rate is None else max(1, rate.count / rate.per.total_seconds())
    if not (task.fair and rate and task.concurrency and task.concurrency <= per_second):
        return PARK_AFTER
    longest = LONGEST_BESIDE if task.timeout is None else min(LONGEST_BESIDE, task.timeout / 10)
    return max(PARK_AFTER, min(longest, _FAIR_STAY + rate.interval))


def _must_recheck(attempt: Attempt, name: str) -> bool:
    """Whether the run also waits for another destination, or may have no worker to reassign unused slots."""
    several = any(other != name for _, other in list(attempt.suspended.paused.values()))
    return several or not attempt.host.is_worker


async def count_look_up(state: CallState) -> bool:
    """Count a look-up against the rate limit. Return False after a wait: the caller must then start over.

    A cancellation waits for the look-up. Otherwise a race's loser, which every replay cancels at once, would
    never get its slot. During a pause, which may last for hours, it ends the attempt instead.
    """
    if state.spec.destination is None:
        return True
    limit = limit_of(state, state.spec.destination)
    outcome = await ShieldedCommit(state.attempt, c.CountLookUp(limit, spares_probe=True))
    if isinstance(outcome, c.Refused) and outcome.turn is not None:
        await wait_for_slot(state, outcome.turn, Sleep if outcome.turn.stopped else _ShieldedSleep)
        return False
    state.lane, state.parking, state.probes = None, None, isinstance(outcome, c.Probing)
    return True


def to_wall(row: LimitRow, clock: Clock) -> float:
    """Return the offset from a rate limit's clock to the wall clock.

    Rate limits use the same clock as leases: the server's wall clock if several machines share the store.
    """
    return clock.wall() - clock.monotonic() if row.clock == clock.identity else 0.0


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
    attempt, contract = state.attempt, state.spec.destination
    pause = slow_down_delay_of(error)
    if not pause or contract is None:
        return False
    concerns_all: object = contract.concerns_all(error)
    if inspect.isawaitable(concerns_all):
        if inspect.iscoroutine(concerns_all):
            concerns_all.close()
        what = f"concerns_all= of {contract.name}"
        attempt.warn("async-concerns-all", f"{what} returned an awaitable; declare it without 'async'", what)
        return False
    if not concerns_all:
        return False
    attempt.engine.post(
        c.SlowDownAll(contract.limit_name, pause), until=attempt.lease.until, resolve=lambda *_: None
    )
    if not is_honoured(state):
        return False
    attempt.errors.slowed = True
    return True


def is_honoured(state: CallState) -> bool:
    """Whether the effect is recent enough for a slow-down or a failed probe to cost no attempt."""
    return state.effect is None or store_now(state.attempt) - state.effect.started_at <= HONOURED_FOR
