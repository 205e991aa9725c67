"""Supplies the time, signals, approvals and child results that a run under test waits for."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from effectlog.errors import ActionRefused, EffectLogError, RunHeld
from effectlog.model import RunState
from effectlog.store.rules.parking import FOREVER

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from effectlog.decorators.task import Task
    from effectlog.log import EffectLog
    from effectlog.store.rows import StoredSummary
    from effectlog.testing.crash_calls import WatchedLog
    from effectlog.testing.crash_places import Place

LONGEST_DELAY = 5.0
"""The longest start or retry delay to wait out, in seconds. A run delayed longer is reported as waiting."""
_POLL_INTERVAL = 0.01
"""Interval for polling the run's state, in seconds."""
_IN_PLACE = 1.0
"""Seconds after which a running task is sent all signals, in case it is waiting without being parked."""
SENDER = "a test"


@dataclass(frozen=True, slots=True)
class Surroundings:
    """Supplies the external inputs of one round. Picklable, so that a child process can use it."""

    place: Place
    signals: Mapping[str, Any]

    async def execute(self, log: WatchedLog, task: Task[..., Any, Any], *args: Any, **kwargs: Any) -> None:
        """Execute a task that has an idempotency key, until its run ends or needs an unavailable input.

        The caller reads the outcome from the run's record.
        """
        running = asyncio.ensure_future(run_approved(log, task, *args, **kwargs))
        try:
            while not (await asyncio.wait({running}, timeout=_POLL_INTERVAL))[0]:
                # The read fails if the run doesn't exist yet or its simulated process has died.
                with contextlib.suppress(EffectLogError):
                    run = await log.find_run(task, task.options.idempotency_key or "")
                    if not await self._provide(log, run.id):
                        break
        finally:
            running.cancel()
        with contextlib.suppress(EffectLogError, asyncio.CancelledError):
            await running

    async def _provide(self, log: WatchedLog, run_id: str) -> bool:
        """Supply any input that the run is waiting for. Return False if that input is unavailable."""
        run = await log.run_service.summary(run_id)
        due_in = run.row.due_in(log.run_service.engine.store.clock.wall())
        match run.row.state:
            case RunState.WAITING:
                return await self._end_wait(log, run, due_in)
            case RunState.PENDING:
                return due_in <= LONGEST_DELAY
            case RunState.RUNNING if run.running_since is not None:
                if datetime.now(UTC).timestamp() - run.running_since > _IN_PLACE:
                    for key in self.signals:
                        await self._send(log, run_id, key)
        return True

    async def _end_wait(self, log: WatchedLog, run: StoredSummary, due_in: float) -> bool:
        waiting = run.row.waiting
        if run.awaited:
            return await self._execute_awaited(log, run.awaited)
        if waiting is not None and waiting.key in self.signals:
            await self._send(log, run.row.id, waiting.key)
        elif run.row.due_at >= FOREVER:
            return False
        elif due_in > 0:
            await self.place.let_time_pass(due_in)
        return True

    async def _send(self, log: EffectLog, run_id: str, key: str) -> None:
        with contextlib.suppress(ActionRefused):  # The run has succeeded in the meantime.
            await log.send(run_id, key, self.signals[key], by=SENDER)

    async def _execute_awaited(self, log: WatchedLog, run_ids: Sequence[str]) -> bool:
        runs = [await log.run_service.summary(run_id) for run_id in run_ids]
        async with log.worker_for({run.row.task for run in runs}):
            while runs:
                for run in runs:
                    held = run.row.state is RunState.HELD and not await approve(log, run.row.id)
                    if held or not await self._provide(log, run.row.id):
                        return False
                await asyncio.sleep(_POLL_INTERVAL)
                again = [await log.run_service.summary(run.row.id) for run in runs]
                runs = [run for run in again if not run.row.state.ended]
        return True


async def run_approved(log: EffectLog, task: Task[..., Any, Any], *args: Any, **kwargs: Any) -> Any:
    """Call ``EffectLog.run`` for a task with an idempotency key, granting every approval it asks for."""
    while True:
        try:
            return await log.run(task, *args, **kwargs)
        except RunHeld as held:
            if not await approve(log, held.run_id):
                raise


async def approve(log: EffectLog, run_id: str) -> bool:
    """Approve all of a run's open questions. Return False if the run is held for another reason."""
    record = await (await log.get_run(run_id)).record()
    asked = [question for question in record.questions if question.open]
    for question in asked:
        with contextlib.suppress(ActionRefused):  # The question is already answered, or the run has ended.
            await log.approve(run_id, question.effect_key, by=SENDER, question=question.id)
    return bool(asked) or record.state is not RunState.HELD
