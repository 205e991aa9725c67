"""Submits marks without waiting for the commit, ordered before the attempt's later writes.

An awaited run's *failure* is recorded only just before the body's next write. A body that has acted on the
failure therefore sees it again in every attempt. If the body just let the error propagate, retrying both runs
can still succeed. Recording another awaited run's outcome doesn't count as acting on a failure.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from effectlog.attempt.stop_reason import StopReason
from effectlog.model import MarkKind
from effectlog.store import commands as c

if TYPE_CHECKING:
    from effectlog.attempt.attempt import Attempt
    from effectlog.errors import EffectLogControl

logger = logging.getLogger("effectlog")


def post_mark(attempt: Attempt, command: c.Mark) -> None:
    """Submit a mark to the engine. If the mark can't be recorded, the attempt counts as lost."""
    if command.kind is not MarkKind.RESULT:
        record_failures(attempt)

    def recorded(outcomes: list[c.Outcome] | None, error: BaseException | None) -> None:
        if error is not None:
            logger.error(
                "effectlog: a mark of run %s, attempt %s could not be recorded: %s",
                attempt.run_id,
                attempt.fence.attempt,
                error,
                extra=attempt.extra,
            )
            attempt.end(StopReason.LOST, str(error))
        for outcome in outcomes or ():
            if not isinstance(outcome, c.MarkStored):
                stopped_by(attempt, outcome)

    attempt.engine.post(command, until=attempt.lease_until, resolve=recorded, chain=attempt.chain)


def record_failures(attempt: Attempt) -> None:
    """Record the failures of awaited runs, because the body is about to act on them."""
    attempt.waits.unfit = None
    if not attempt.waits.failures:
        return
    failures, attempt.waits.failures = attempt.waits.failures, []
    for failure in failures:
        post_mark(attempt, failure)


def stopped_by(attempt: Attempt, outcome: c.Outcome) -> EffectLogControl:
    """End the attempt after the store refused one of its commands. Return the control signal to raise."""
    cancelling = isinstance(outcome, c.Refused) and outcome.reason is c.Refusal.CANCELLING
    attempt.end(StopReason.CANCELLED if cancelling else StopReason.LOST)
    return attempt.signal()
