"""Tells a patient run's new error from one that it has already stored and logged."""

from __future__ import annotations

import re
from dataclasses import replace

from effectlog._base.error_info import leaves, type_name, with_causes
from effectlog._base.http_errors import status_behind
from effectlog._base.model import AttemptOutcome, EffectState, ErrorInfo
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.client_errors.read_errors import REFUSAL

_COMPARED = re.compile(r'File ".*", line \d+|(?:HTTP status|Resend refused): \S+')
"""Messages are left out, because they often quote a request id."""


def with_status(info: ErrorInfo, error: BaseException | None) -> ErrorInfo:
    """End the traceback with what its frames don't tell: the response's status, and a resend's refusal.

    A client raises a 401 and a 503 from the same line, and a refused resend raises the earlier error again.
    """
    if error is None or not info.traceback:
        return info
    refusals = [vars(one)[REFUSAL] for one in with_causes(error) if REFUSAL in vars(one)]
    statuses = filter(None, map(status_behind, refusals or leaves(error)))
    lines = {f"HTTP status: {status}\n" for status in statuses}
    lines |= {f"Resend refused: {type_name(type(one))}\n" for one in refusals}
    return replace(info, traceback=info.traceback + "".join(sorted(lines, reverse=True)))


def is_repeat(attempt: Attempt, error: ErrorInfo, *, timed_out: bool = False) -> bool:
    """Whether the run has had this class, traceback and status since it last completed an effect."""
    completed = [one for one in attempt.journal.values() if one.state is EffectState.COMPLETED]
    sender = max((one.attempt for one in completed), default=0)
    # A look-up or a person completes an effect after the attempt that has sent it.
    since = max((one.finished_at or 0 for one in completed), default=0)
    earlier = [one for one in attempt.run.attempts if one.number >= sender and (one.ended_at or 0) >= since]
    if timed_out:  # Such an error has no traceback.
        return any(one.outcome is AttemptOutcome.TIMED_OUT for one in earlier)
    return any(is_alike(error, one.error) for one in earlier)


def is_alike(error: ErrorInfo, other: ErrorInfo | None) -> bool:
    if other is None or not other.traceback or other.type != error.type:
        return False
    return _COMPARED.findall(other.traceback) == _COMPARED.findall(error.traceback)
