"""Claims runs for one owner, and keeps the set of attempts that it is executing."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from effectlog._base.model import AttemptOutcome, RunState
from effectlog._core import context as here
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.lease import Lease, trusted_until
from effectlog._core.attempt.stop import Released
from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.effects import dispatch
from effectlog._core.engine.runtime import Runtime
from effectlog._core.execution import first_caller
from effectlog._core.execution.execute_attempt import STOP_GRACE, AttemptExecutor
from effectlog._core.execution.lease_renewal import Owner
from effectlog._core.execution.undo import is_undo_task, limit_names
from effectlog.errors import (
    EffectLogError,
)
from effectlog.store import commands as c
from effectlog.store.rows import RunEnd, StoredRun

logger = logging.getLogger("effectlog")
_MARK_WITHIN = 2.0
"""Maximum seconds that a release waits for an unresponsive store."""
_NO_CURSOR = c.KeyCursor()
_NAMED = 5


class RunningAttempts:
    """The attempts that one owner is executing on the calling loop.

    ``takes_up`` tells whether the owner resumes runs of a task by itself, without a caller of ``once``.
    """

    loop: asyncio.AbstractEventLoop
    """The loop that executes the attempts. It is set with ``has_started``, by the first attempt."""

    def __init__(self, runtime: Runtime, owner: Owner, takes_up: Callable[[str], bool] | None = None) -> None:
        self.owner = owner
        self.is_worker = takes_up is not None
        self.takes_up = takes_up or (lambda _: True)
        self.slots = 0  # A worker sets this to its ``concurrency``.
        self.live_errors = first_caller.LiveErrors()
        self.context = contextvars.copy_context()
        """The context of an attempt that another attempt starts, so that the two share no state."""
        self._inline_children: set[asyncio.Task[RunEnd | None]] = set()
        self._runtime = runtime
        self._engine = runtime.engine
        self._executions: dict[asyncio.Task[RunEnd | None], AttemptExecutor] = {}
        self._effects_ended = False
        self.has_started = False

    def __len__(self) -> int:
        return len(self._executions)

    @property
    def attempts(self) -> list[Attempt]:
        """The attempts that are currently executing. Thread-safe."""
        return [execution.attempt for execution in list(self._executions.values())]

    @property
    def has_suspect(self) -> bool:
        """Whether an executing run has crashed repeatedly before, and so may crash this process."""
        return any(attempt.run.row.crashes >= c.SUSPECT_CRASHES for attempt in self.attempts)

    def room(self, concurrency: int) -> int:
        """Return how many more attempts ``concurrency`` allows, or 0 after ``end_effects``."""
        return 0 if self._effects_ended else concurrency - len(self._executions) + len(self._inline_children)

    async def claim(
        self, run_id: str, task: TaskSpec, before: Sequence[c.Command], **options: Any
    ) -> tuple[list[c.Outcome], StoredRun | None]:
        """Commit ``before`` and a claim. Return their outcomes, and the run if it is due and has room."""
        owner, names = self.owner, task.names if task.concurrency is None else limit_names(task)
        limit = _task_limit(task, names + task.call_names, _NO_CURSOR)
        claim = c.Claim(owner.id, owner.name, owner.lease, (limit,), 1, run_id=run_id)
        committing = self._engine.submit(*before, claim, **options)
        try:
            *outcomes, claimed = await asyncio.shield(committing)
        except asyncio.CancelledError:
            # The commit continues despite the cancellation, so release any run that it claims.
            await asyncio.shield(asyncio.ensure_future(self._give_back(committing)))
            raise
        return outcomes, claimed.runs[0] if isinstance(claimed, c.Claimed) and claimed.runs else None

    async def _give_back(self, committing: asyncio.Future[list[c.Outcome]]) -> None:
        with contextlib.suppress(EffectLogError):
            claimed = (await committing)[-1]
            if not isinstance(claimed, c.Claimed):
                return
            fences = [c.Fence(run.row.id, run.row.attempt) for run in claimed.runs]
            released = [c.EndAttempt(f, AttemptOutcome.RELEASED, RunState.PENDING) for f in fences]
            await self._engine.commit(*released)

    def start(
        self, run: StoredRun, task: TaskSpec, sent: float, *callers: here.CallersTransaction
    ) -> asyncio.Task[RunEnd | None]:
        """Begin to execute a run that was claimed at ``sent`` (monotonic)."""
        attempt = Attempt(
            self._runtime,
            run,
            self._runtime.as_executed(here.hooks.task_of_run(task, run, self._runtime.codec)),
            lease=Lease(self.owner, self._engine, trusted_until(sent, self._runtime.lease)),
            make_call=dispatch.make,
            host=self,
            callers=callers,
        )
        for caller in callers:
            caller.attempts.append(attempt)
        execution = AttemptExecutor(attempt)
        self.owner.add(attempt)
        self.loop, self.has_started = asyncio.get_running_loop(), True
        running = execution.start(execution.run())
        self._executions[running] = execution
        running.add_done_callback(self._ended)
        if self._effects_ended:
            attempt.drain()
        return running

    def start_inline_child(
        self, run: StoredRun, task: TaskSpec, sent: float, *callers: here.CallersTransaction
    ) -> tuple[Attempt, asyncio.Task[Any]]:
        """Like ``start``, for a run that executes in the slot of the attempt that waits for it."""
        running = self.start(run, task, sent, *callers)
        self._inline_children.add(running)
        return self._executions[running].attempt, running

    def has_caller(self) -> bool:
        """Whether the running asyncio task executes its attempt for a call, and not for a worker's claim."""
        return not self.is_worker or self.is_inline_child()

    def is_inline_child(self) -> bool:
        """Whether the running asyncio task executes its attempt for another attempt's call."""
        return asyncio.current_task() in self._inline_children

    def _ended(self, running: asyncio.Task[RunEnd | None]) -> None:
        execution = self._executions.pop(running)
        self._inline_children.discard(running)
        # This also marks any exception as retrieved. It was logged where it occurred.
        if running.cancelled() or isinstance(running.exception(), SystemExit | KeyboardInterrupt):
            self.owner.leaves_code_behind = True  # No end was recorded, and the body may still be running.
            execution.attempt.mark_releasing()
        self.owner.remove(execution.attempt)

    async def wait(self, timeout: float | None = None) -> bool:
        """Wait until no attempt is executing. Return False if ``timeout`` seconds pass first."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while self._executions:
            left = None if deadline is None else deadline - time.monotonic()
            if left is not None and left <= 0:
                return False
            await asyncio.wait(self._executions, timeout=left, return_when=asyncio.FIRST_COMPLETED)
        return True

    def end_effects(self) -> None:
        """Block new effects, and release the attempts that have no effect in flight. Thread-safe."""
        self._effects_ended = True  # Set first, so that runs claimed meanwhile start no effects either.
        for attempt in self.attempts:
            attempt.drain()

    async def mark_releasing(self) -> None:
        """Mark the executing runs as being released, so that this process's death won't count as a crash.

        If the store is unavailable, the write is retried for up to one lease period.
        """
        if marks := self._marks():
            try:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_MARK_WITHIN):
                        await self._engine.commit(*marks, until=time.monotonic() + self.owner.lease)
            except EffectLogError as error:
                name = self.owner.name
                logger.warning("effectlog: %s could not mark its runs as released: %s", name, error)

    async def release(self) -> bool:
        """Release all runs. Return False if some task code failed to stop.

        Other workers can claim a stopped run immediately. A run whose code is still running can be claimed
        only after this process exits or the lease expires.
        """
        for attempt in self.attempts:
            attempt.end(Released())
        if await self.wait(STOP_GRACE):
            return True
        self.owner.leaves_code_behind = True
        await self.mark_releasing()
        for running in list(self._executions):
            running.cancel()
        return False

    def mark_left(self) -> None:
        """Mark the executing runs as being released, with a blocking write just before the process exits."""
        if marks := self._marks():
            with contextlib.suppress(EffectLogError):
                self._engine.commit_sync(*marks)

    def _marks(self) -> list[c.MarkReleasing]:
        return [c.MarkReleasing(attempt.fence) for attempt in self.attempts]


def named(attempts: Sequence[Attempt]) -> str:
    """Describe the current activity of the first few attempts, for a log line."""
    more = f" and {len(attempts) - _NAMED} more" if len(attempts) > _NAMED else ""
    return "; ".join(attempt.doing() for attempt in attempts[:_NAMED]) + more


def task_limits(tasks: Mapping[str, TaskSpec], cursors: Mapping[str, c.KeyCursor]) -> tuple[c.TaskLimit, ...]:
    """Return what a claim needs to know of each task. One limit covers a task and its undo task."""
    limits = []
    for spec in {spec.name: spec for spec in tasks.values()}.values():
        names = spec.names
        if spec.concurrency is not None:
            if is_undo_task(spec):
                continue
            names = tuple(name for name in limit_names(spec) if name in spec.names or name in tasks)
        limits.append(_task_limit(spec, names, cursors.get(spec.name, _NO_CURSOR)))
    return tuple(limits)


def _task_limit(task: TaskSpec, names: tuple[str, ...], cursor: c.KeyCursor) -> c.TaskLimit:
    keyed = task.per_key is not None
    return c.TaskLimit(names, task.concurrency, keyed, task.per_key or 1, task.fair, task.priority, cursor)
