"""Starts and tracks the attempts of one owner, for workers and for ``log.run``."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from typing import TYPE_CHECKING

from effectlog.attempt.attempt import Attempt
from effectlog.attempt.lease_loss import trusted_until
from effectlog.attempt.stop_reason import StopReason
from effectlog.effects import call
from effectlog.errors import EffectLogError
from effectlog.store import commands as c
from effectlog.worker.execute_attempt import AttemptExecutor

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from effectlog.decorators.spec import TaskSpec
    from effectlog.engine.runtime import Runtime
    from effectlog.store.rows import StoredRun
    from effectlog.worker.lease_renewal import Owner

logger = logging.getLogger("effectlog")

STOP_GRACE = 0.7
"""Seconds that interrupted code gets to stop before the worker stops waiting for it."""
_MARK_WITHIN = 2.0
"""Maximum seconds that a release waits for an unresponsive store."""
_NAMED = 5


class RunningAttempts:
    """The attempts that one owner is executing on the calling loop."""

    def __init__(self, runtime: Runtime, owner: Owner) -> None:
        self.owner = owner
        self._runtime = runtime
        self._engine = runtime.engine
        self._executions: dict[asyncio.Task[c.Outcome | None], AttemptExecutor] = {}
        self._effects_ended = False
        self.loop: asyncio.AbstractEventLoop | None = None
        """The loop that executes the attempts, or None before the first attempt."""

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
        return 0 if self._effects_ended else concurrency - len(self._executions)

    def doing(self, loop: asyncio.AbstractEventLoop) -> str:
        """Describe the code that is running on the loop. Thread-safe."""
        current = asyncio.current_task(loop)
        executions = list(self._executions.values())
        attempts = [e.attempt for e in executions if e.body is current] or [e.attempt for e in executions]
        return named(attempts) or "code outside attempts"

    def start(self, run: StoredRun, task: TaskSpec, sent: float) -> asyncio.Task[c.Outcome | None]:
        """Begin to execute a run that was claimed at ``sent`` (monotonic)."""
        attempt = Attempt(
            self._runtime,
            run,
            task,
            owner=self.owner.id,
            worker=self.owner.name,
            lease_until=trusted_until(sent, self._runtime.lease),
            call_effect=call.make,
        )
        attempt.others = lambda: len(self._executions) - 1
        execution = AttemptExecutor(attempt)
        self.owner.add(attempt)
        self.loop = asyncio.get_running_loop()
        running = self.loop.create_task(execution.run())
        self._executions[running] = execution
        running.add_done_callback(self._ended)
        if self._effects_ended:
            attempt.drain()
        return running

    def _ended(self, running: asyncio.Task[c.Outcome | None]) -> None:
        execution = self._executions.pop(running)
        if running.cancelled():
            self.owner.leaves_code_behind = True  # The body's thread is still running; no end was recorded.
        else:
            running.exception()  # Mark any exception as retrieved. It was logged where it occurred.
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
            attempt.end(StopReason.RELEASED)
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


def task_limits(tasks: Mapping[str, TaskSpec]) -> tuple[c.TaskLimit, ...]:
    specs = {spec.name: spec for spec in tasks.values()}
    return tuple(
        c.TaskLimit(spec.names, spec.concurrency, spec.concurrency_key is not None) for spec in specs.values()
    )
