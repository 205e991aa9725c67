"""Makes each job that a task submits to a ``ThreadPoolExecutor`` a part of the task's attempt.

Libraries submit jobs too, and some of those never end. So a job *joins* its attempt only when it first asks
for it, as an effect's call does. The run waits for such a job before it is parked or ends, and only for a
while for the others.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any, cast
from weakref import WeakSet

from effectlog._base.internals.threads import wrap_pool_jobs
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.stop import Held, Over, Parked, Released
from effectlog._core.context import Request, carried_names, count_bound_calls, place, pool_job
from effectlog._core.flow import as_job
from effectlog.errors import ConfigurationError, EffectConflict, EffectLogControl, EncodingError, RunFailed

TIME_TO_JOIN = 0.25
"""Seconds that a job gets to join, after the body or an earlier job has ended."""
_POLL = 0.002

_lock = threading.Lock()
"""Guards all ``Jobs``."""


class Jobs:
    """The unfinished jobs of one attempt."""

    def __init__(self) -> None:
        self.submitted: WeakSet[_Job] = WeakSet()
        """Weak, because a pool drops a cancelled job without calling it."""
        self.joined = 0
        self.moved_at = 0.0
        """When the body ended, or a job that had joined last ended (monotonic)."""
        self.are_awaited = True


class _Job:
    def __init__(self, attempt: Attempt, function: Callable[..., Any]) -> None:
        self.attempt, self._function = attempt, function
        self._has_joined = self.has_ended = False
        # As in the bare program, the job doesn't get the application's other variables.
        self._inherited = [
            (variable, value)
            for variable, value in copy_context().items()
            if variable is not place
            and (variable.name.startswith("effectlog_") or variable.name in carried_names)
        ]
        with _lock:
            self._jobs = attempt.body.jobs = attempt.body.jobs or Jobs()
            self._jobs.submitted.add(self)

    def join(self) -> Attempt | None:
        with _lock:
            if self.has_ended:
                return None
            if not self._has_joined:
                self._has_joined = True
                self._jobs.joined += 1
                count_bound_calls(self.attempt, 1)
        return self.attempt

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        context = copy_context()
        for variable, value in (*self._inherited, (pool_job, self)):
            context.run(variable.set, value)
        try:
            return context.run(self._function, *args, **kwargs)
        except (EffectConflict, ConfigurationError, EncodingError) as error:
            # The task may never read the future, and would then succeed without the refused request.
            if not isinstance(error, RunFailed) and (self._has_joined or isinstance(error, EffectConflict)):
                self.attempt.misuse(error)
            raise
        except EffectLogControl:
            is_left = not (self._jobs.are_awaited or self.attempt.body.has_returned)
            if is_left and isinstance(self.attempt.stop, Over | Parked | Held):
                self.attempt.warn_of_task(
                    "left-behind",
                    f"a pool's job of task {self.attempt.task.name} has outlived its attempt (run "
                    f"{self.attempt.run_id}), so its call was not made. Wait for the job in the task",
                )
            raise
        finally:
            self._end()

    def _end(self) -> None:
        with _lock:
            self.has_ended = True
            self._jobs.submitted.discard(self)
            if self._has_joined:
                self._jobs.joined -= 1
                self._jobs.moved_at = time.monotonic()
                count_bound_calls(self.attempt, -1)


def _for_submitter(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the job to execute. It is unchanged inside an effect, whose request it is a part of."""
    here, outer = place.get(), cast("_Job | None", pool_job.get())
    if here is None and outer is not None and not outer.has_ended:
        here = outer.attempt
    if isinstance(here, Request | None):
        return function
    # A job of ``asyncio.to_thread`` has the task's context already, and the task awaits its error.
    has_context = isinstance(getattr(getattr(function, "func", None), "__self__", None), Context)
    return as_job(function if has_context else _Job(cast("Attempt", here), function))


wrap_pool_jobs(_for_submitter)


async def wait_for(attempt: Attempt, *, has_returned: bool) -> None:
    """Wait for the jobs of a body that has ended, so that their effects are recorded too.

    A job that has joined is awaited until no call has begun or ended for one lease.
    """
    jobs: Jobs = attempt.body.jobs
    jobs.moved_at = time.monotonic()
    while True:
        with _lock:
            idle = time.monotonic() - max(jobs.moved_at, attempt.calls.moved_at)
            if attempt.stop is not None and (jobs.joined or attempt.body.refused or not has_returned):
                attempt.body.refused |= has_returned  # The next attempt submits the unfinished jobs again.
                jobs.are_awaited = False
            elif not jobs.submitted or idle >= (attempt.runtime.lease if jobs.joined else TIME_TO_JOIN):
                jobs.are_awaited = False
        if not jobs.are_awaited:
            return
        try:
            await asyncio.sleep(_POLL)
        except asyncio.CancelledError:  # The caller was cancelled.
            attempt.end(Released())
