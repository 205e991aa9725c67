"""Warns, once per effect, when a sync effect in an async task delays the worker's other runs."""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING

from effectlog.attempt.in_flight import running_loop
from effectlog.errors import EffectLogError
from effectlog.user_warnings import warn

if TYPE_CHECKING:
    from effectlog.attempt.attempt import Attempt

WARN_AFTER = 0.1
"""Seconds that a sync effect must block other attempts on the event loop to cause a warning."""
_warned: set[str] = set()


def warn_if_blocking(attempt: Attempt, effect: str, began: float, credit: float) -> None:
    """Warn if a sync effect call blocked the event loop. Retry delays and look-ups count as blocking."""
    took = time.monotonic() - began
    # The worker's loop monitor already reports blocks of a third of the lease or more, and names the run.
    if (
        WARN_AFTER <= took < attempt.runtime.lease / 3
        and effect not in _warned
        and running_loop() is not None
    ):
        _warn(attempt, effect, took, credit)


def _warn(attempt: Attempt, effect: str, took: float, credit: float) -> None:
    others = attempt.others()
    if attempt.notice_pause is not None:
        with contextlib.suppress(EffectLogError):
            attempt.engine.call(attempt.notice_pause()).result()
    took -= attempt.pause_credit - credit  # Don't blame user code while the process was suspended.
    if not others or took < WARN_AFTER:
        return
    _warned.add(effect)
    warn(
        f"sync effect {effect} was called in async task {attempt.task.name} and blocked the worker's event "
        f"loop for {took:.2f} s, so {others} other {'run' if others == 1 else 'runs'} of this worker had to "
        "wait: make the effect 'async def' with an async client, or call it by 'await "
        "asyncio.to_thread(...)', or make the task a plain 'def', which gets a thread of its own",
        **attempt.extra,
    )
