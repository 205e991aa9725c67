"""Waits until the workers have nothing left to do, for tests that execute all due runs."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from datetime import datetime

from effectlog._base.model import RunState, RunSummary
from effectlog.clock import Clock, let_pass, utc

_POLL = 0.01
_ALL = 1_000_000


def wait_until_idle(
    list_runs: Callable[..., Sequence[RunSummary]],
    clock: Clock,
    timeout: float,
    *,
    refill: Callable[[], bool],
) -> None:
    """Block until each run has ended, is held, or waits for a time or a signal. Retries are awaited.

    ``refill`` is called whenever the workers are idle, and returns whether it created runs.

    Raises TimeoutError, naming the unfinished runs, after ``timeout`` seconds.
    """
    deadline = time.monotonic() + timeout
    while True:
        runs = list_runs(limit=_ALL, values=False)
        unfinished = {run.id for run in runs if not run.state.ended}
        now = utc(clock.wall())
        busy = [f"{run.task} ({run.state}, run {run.id})" for run in runs if _has_work(run, unfinished, now)]
        if not busy and not refill():
            return
        if time.monotonic() > deadline:
            raise TimeoutError(f"after {timeout:g} s, these runs still have work: {', '.join(busy)}")
        if any(run.state is RunState.PENDING and run.error is not None for run in runs):
            let_pass(clock, 1.0)
        time.sleep(_POLL)


def _has_work(run: RunSummary, unfinished: set[str], now: datetime) -> bool:
    if run.state is RunState.PENDING:
        return run.error is not None or run.due_at <= now
    if run.state is RunState.WAITING and (wait := run.waiting) is not None:
        if wait.run_ids and unfinished.isdisjoint(wait.run_ids):
            return True
        return wait.until is not None and wait.until <= now
    return run.state is RunState.RUNNING
