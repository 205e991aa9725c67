"""Notices from a log's requests that a destination is down, and that it answers again.

Each log counts failures in memory. The pause is in the store, which chooses the probes for all processes.
"""

from __future__ import annotations

import logging
import threading
import time
from asyncio import CancelledError
from contextlib import suppress
from functools import partial

from effectlog._base.contract import Destination, Verdict
from effectlog._core.attempt.stop import Over, TimedOut
from effectlog._core.client_errors.failures import smtp_codes
from effectlog._core.client_errors.read_errors import is_down
from effectlog._core.context import Request
from effectlog._core.effects.call_state import CallState
from effectlog._core.effects.sync_or_async import Sleep
from effectlog.errors import StoreClosed
from effectlog.store import commands as c
from effectlog.store.optional_reads import check_pauses

logger = logging.getLogger("effectlog")

_HOLD_BACK, _POLL = 1.0, 0.02
"""The most seconds after a failure that a request waits for those in flight, and between its checks."""


class _Count:
    """What one log has seen of a destination. Calls on several threads share it."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.failed: set[str] = set()
        """The runs whose requests have failed since the last answer."""
        self.failed_at = 0.0
        self.paused = False
        self.in_flight: set[CallState] = set()

    def may_reach(self, runs: int) -> bool:
        """Whether the requests in flight could bring a recent failure to a pause."""
        with self.lock:
            if self.paused or not self.failed or time.monotonic() > self.failed_at + _HOLD_BACK:
                return False
            return len(self.failed.union(call.attempt.run_id for call in self.in_flight)) >= runs


def _count(state: CallState, contract: Destination) -> _Count:
    counts: dict[str, _Count] = state.attempt.runtime.failures
    return counts.get(contract.limit_name) or counts.setdefault(contract.limit_name, _Count())


async def held_back(state: CallState, contract: Destination) -> bool:
    """Wait briefly if a pause may be near. Return True after a wait: the caller must then start over.

    Each failure frees a slot of the worker, whose next run would otherwise become one more doubt.
    """
    if contract.pause_after is None:
        return False
    check_pauses(state.attempt.engine.store, "pause_after=", contract.limit_name)
    if near := _count(state, contract).may_reach(contract.pause_after):
        await Sleep(state.attempt, _POLL)
    return near


def note_request(state: CallState) -> None:
    """Note that a request is in flight, until ``note_response``."""
    contract = state.spec.own_pause or state.spec.destination
    if contract is not None and contract.pause_after is not None:
        count = _count(state, contract)
        with count.lock:
            count.in_flight.add(state)


def note_response(state: CallState, request: Request, error: BaseException | None = None) -> bool:
    """Count a request's end or a look-up's answer, and begin or end the pause. True means a failed probe.

    ``error`` is None after a result or a ``final=`` error. Both are answers.
    """
    contract, own = state.spec.destination, state.spec.own_pause
    if contract is None:
        return False
    down = error is not None and _shows_outage(state, request, error)
    _note(state, contract, down=down, probes=state.probes)
    if own is not None:
        doubted = _own_outage(state, contract, error, down=down) if isinstance(error, Exception) else down
        _note(state, own, down=None if state.bypasses_own else doubted, probes=state.probes_own)
    return bool(down and state.probes)


def _own_outage(
    state: CallState, contract: Destination, error: Exception, *, down: bool | None
) -> bool | None:
    """Like ``_shows_outage``, but only a doubt counts. A refusal is retried, and may concern one mail."""
    if not isinstance(error, state.spec.not_applied) and contract.classify(error) is not Verdict.NOT_APPLIED:
        return True
    # If greylisting prolonged the pause, a backlog would leave at the pace of the probes.
    return False if state.probes_own and (down is False or any(smtp_codes(error))) else None


def _note(state: CallState, contract: Destination, *, down: bool | None, probes: bool) -> None:
    count = _count(state, contract)
    with count.lock:  # The store gets the pause before any request that was held back.
        count.in_flight.discard(state)
        if down is False:
            if probes or count.paused:
                _report(state, contract.limit_name, down=False)
            count.failed.clear()
            count.paused = False
        elif down and contract.pause_after is not None:
            if len(count.failed) < contract.pause_after:
                count.failed.add(state.attempt.run_id)
            count.failed_at = time.monotonic()
            if len(count.failed) >= contract.pause_after:
                count.paused = True
                _report(state, contract.limit_name, down=True)


def _shows_outage(state: CallState, request: Request, error: BaseException) -> bool | None:
    if not isinstance(error, Exception):
        # The task's timeout= or the body's own gave up on it. A shutdown or an operator proves nothing.
        gave_up = isinstance(state.attempt.stop, Over | TimedOut | None)
        return (gave_up and isinstance(error, CancelledError)) or None
    return is_down(error, seen=request.status)


def _report(state: CallState, name: str, *, down: bool) -> None:
    note = c.NoteOutage(name, down)
    commands = [note] if down else [note, c.DealPlaces(name, resumed=True)]
    with suppress(StoreClosed):  # A sync request may outlast its log.
        state.attempt.engine.post(*commands, until=state.attempt.lease.until, resolve=partial(_log, note))


def _log(note: c.NoteOutage, outcomes: list[c.Outcome] | None, _error: BaseException | None) -> None:
    if not outcomes or isinstance(outcomes[0], c.Refused):
        return
    if note.down:
        message = "effectlog: destination %r seems to be down, so its runs wait until a probe is answered"
        logger.warning(message, note.name)
    else:
        logger.warning("effectlog: destination %r answers again, so its runs go on", note.name)
