"""Parks a waiting run by ending its attempt and raising a control signal in its body."""

from __future__ import annotations

import logging
import time
from typing import NoReturn

from effectlog._base.model import Policy
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.concurrent_work import Parking
from effectlog._core.attempt.stop import Parked
from effectlog._core.attempt.writes import record_failures
from effectlog._core.effects.doubt_policy import horizon_left, stored_contract
from effectlog.errors import ConfigurationError, RunWaiting
from effectlog.store import commands as c

logger = logging.getLogger("effectlog")

PARK_AFTER = 1.0
"""A wait of up to this many seconds stays in the worker. A longer wait parks the run."""
LONGEST_BESIDE = 60.0
"""The longest wait, in seconds, that is allowed outside the body's own asyncio task or thread."""
_LOG_EVERY = 60.0
LONG_JOURNAL = 1000
"""Parking a run with at least this many journal records causes a warning."""


def refuse_beside(attempt: Attempt, what: str, length: float | None) -> None:
    """Refuse a long wait outside the body's own asyncio task or thread, before reading any mark.

    Checking first makes a test whose signals arrive early fail just as production would. Early signals are
    stored, so waiting for two in sequence is as fast as waiting for both concurrently.
    """
    if (length is None or length > LONGEST_BESIDE) and not attempt.body.is_caller:
        raise ConfigurationError(
            f"{what} in task {attempt.task.name} would wait beside the body (in a gather, a task group, "
            "wait_for or a thread), so the run would keep occupying the worker. Wait in the body itself: "
            "early signals are kept, so waiting in sequence is just as fast",
            limit="wait",
        )


def blocked(attempt: Attempt, what: str, parking: Parking) -> bool:
    """Whether other work in the run prevents parking. The reason is logged once a minute."""
    reason = parking.blocked_by()
    now = time.monotonic()
    if reason and now - parking.logged_at >= _LOG_EVERY:
        parking.logged_at = now
        logger.info(
            "effectlog: run %s waits in the worker for %s, because %s",
            attempt.run_id,
            what,
            reason,
            extra=attempt.extra,
        )
    return bool(reason)


def park(attempt: Attempt, wait: c.Wait, parking: Parking, until: float = 0.0) -> NoReturn:
    """End the attempt and raise RunWaiting. No worker executes the run until the wait has ended.

    ``until`` is the latest end of the wait, by the store's clock. Waits inside an effect call omit it.
    """
    attempt.check_open()
    if not wait.runs:
        record_failures(attempt)
    if (records := len(attempt.journal) + len(attempt.marks.rows)) >= LONG_JOURNAL:
        attempt.warn(
            "long journal",
            f"run {attempt.run_id} of {attempt.task.name} has {records} records, which are all replayed "
            "each time it resumes; have it enqueue a successor with a run key and then end",
        )
    _warn_of_horizons(attempt, until)
    left = parking.left_behind()
    if left:
        logger.warning(
            "effectlog: run %s waits, and leaves behind asyncio tasks that its body started: %s",
            attempt.run_id,
            ", ".join(left),
            extra=attempt.extra,
        )
    attempt.end(Parked(f"it waits for {wait.kind} {wait.key!r}", wait=wait))
    if not isinstance(attempt.stop, Parked):
        raise attempt.signal()
    raise RunWaiting(
        f"run {attempt.run_id}, attempt {attempt.fence.attempt} waits for {wait.kind} {wait.key!r}; no "
        "worker executes it meanwhile",
        run_id=attempt.run_id,
    )


def _warn_of_horizons(attempt: Attempt, until: float) -> None:
    """Warn about effects in doubt that can no longer be resent safely by the time the wait ends."""
    clock = attempt.engine.store.clock
    for effect in attempt.journal.values():
        if not effect.unsettled or effect.policy is not Policy.RESEND:
            continue
        if clock.wall() + horizon_left(effect, stored_contract(effect), clock) < until:
            attempt.warn(
                f"horizon:{effect.key}",
                f"run {attempt.run_id} waits with effect {effect.key!r} in doubt, and its destination may "
                "forget the request's key before the wait ends: a person will have to decide. Call the "
                "effect again before the wait",
            )
