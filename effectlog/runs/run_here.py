"""Implement ``log.run``, which creates or finds a run and executes it in the calling process.

As in a worker, the run starts at its stored due time. Neither calling ``log.run`` again nor killing the
process skips a delay or a retry's backoff.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from typing import TYPE_CHECKING, Any

from effectlog import telemetry
from effectlog.context import attempt_or_none
from effectlog.decorators.task import spec_of
from effectlog.errors import ConfigurationError, EffectLogError
from effectlog.features.children.wait import wake_parents
from effectlog.model import UNREADABLE_HERE, AttemptOutcome, RunState
from effectlog.store import commands as c
from effectlog.user_warnings import warn
from effectlog.worker.execute_attempt import STOP_GRACE, RunningAttempts, task_limits
from effectlog.worker.shutdown import finish_alone
from effectlog.worker.takeover import dead_owners, end_abandoned, expire

if TYPE_CHECKING:
    from effectlog.engine.engine import Runtime
    from effectlog.runs.enqueue import Enqueuer
    from effectlog.runs.run import Run
    from effectlog.store.rows import StoredRun
    from effectlog.worker.takeover import Abandoned

logger = logging.getLogger("effectlog")

_LOOK_INTERVAL = 0.05
"""Polling interval in seconds while another owner has the run or a task limit blocks the claim."""
_LONGEST_PAUSE = 1.0
"""Polling interval in seconds for a waiting run when no change notification arrives."""


class RunHere:
    """One call of ``log.run``."""

    def __init__(self, runtime: Runtime, enqueuer: Enqueuer, executor: RunningAttempts, task: Any) -> None:
        if attempt_or_none() is not None:
            raise ConfigurationError(
                "log.run(...) inside an attempt would occupy this run's worker slot while another run "
                "executes; call the function directly to make it part of this run, or enqueue it"
            )
        self._codec = runtime.codec
        self._engine = runtime.engine
        self._enqueuer = enqueuer
        self._executor = executor
        self._task = task
        self._spec = spec_of(task)
        self._finishing: asyncio.Task[None] | None = None
        """The asyncio task that releases the run if the caller is cancelled."""

    async def run(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Run[Any]:
        """Execute the run, unless another worker claims it, and return it once it has ended or is held."""
        with telemetry.producing("enqueue", self._spec.name, self._engine.store.name, None) as producer:
            create = self._enqueuer.command(self._task, args, kwargs, None, producer.trace)
            (created,), claimed, sent = await self._claim(create.runs[0].id, create)
            run = self._enqueuer.handle(self._spec, create, created, None)
            producer.made([run.id], created=run.created)
        while True:
            if claimed is not None:
                await self._execute(claimed, sent)
            if await self._wait_until_claimable(run.id):
                return run
            if not self._executor.room(1):  # The log is closing; the next read will raise.
                claimed = None
                await asyncio.sleep(_LOOK_INTERVAL)
                continue
            _, claimed, sent = await self._claim(run.id)
            if claimed is None:  # A task limit blocked the claim, or another worker claimed the run first.
                await asyncio.sleep(_LOOK_INTERVAL)

    async def _claim(
        self, run_id: str, *before: c.Command
    ) -> tuple[list[c.Outcome], StoredRun | None, float]:
        """Commit ``before`` and a claim. Return their outcomes, the run if claimed, and the send time."""
        owner = self._executor.owner
        limits = task_limits({self._spec.name: self._spec})
        claim = c.Claim(owner.id, owner.name, owner.lease, limits, 1, run_id=run_id)
        sent = time.monotonic()
        committing = asyncio.ensure_future(self._engine.commit(*before, claim))
        try:
            *outcomes, claimed = await asyncio.shield(committing)
        except asyncio.CancelledError:
            # The commit continues despite the cancellation, so release any run that it claims.
            await asyncio.shield(asyncio.ensure_future(self._give_back(committing)))
            raise
        taken = claimed.runs if isinstance(claimed, c.Claimed) else ()
        return outcomes, taken[0] if taken else None, sent

    async def _give_back(self, committing: asyncio.Future[list[c.Outcome]]) -> None:
        with contextlib.suppress(EffectLogError):
            claimed = (await committing)[-1]
            if not isinstance(claimed, c.Claimed):
                return
            fences = [c.Fence(run.row.id, run.row.attempt) for run in claimed.runs]
            released = [c.EndAttempt(f, AttemptOutcome.RELEASED, RunState.PENDING) for f in fences]
            await self._engine.commit(*released)

    async def _execute(self, claimed: StoredRun, sent: float) -> None:
        execution = self._executor.start(claimed, self._spec, sent)
        try:
            await asyncio.shield(execution)
        except asyncio.CancelledError:
            # Web servers cancel a handler on disconnect, but effect requests may already be in flight.
            self._finishing = asyncio.create_task(finish_alone(self._executor, self._executor.owner.lease))
            await asyncio.wait({self._finishing}, timeout=STOP_GRACE)
            raise

    async def _wait_until_claimable(self, run_id: str) -> bool:
        """Wait until the run has ended or is held (True), or may be claimed (False)."""
        news, loop = asyncio.Event(), asyncio.get_running_loop()

        def on_change(_: bool) -> None:
            with contextlib.suppress(RuntimeError):  # The loop has been closed.
                loop.call_soon_threadsafe(news.set)

        self._engine.changes.listen(on_change)
        try:
            return await self._poll_until_claimable(run_id, news)
        finally:
            self._engine.changes.unlisten(on_change)

    async def _poll_until_claimable(self, run_id: str, news: asyncio.Event) -> bool:
        """Re-read the run after each change notification, and at least once a second."""
        shown = 0.0
        while True:
            news.clear()
            row = (await self._enqueuer.service.summary(run_id)).row
            if row.state.ended or row.state is RunState.HELD:
                return True
            if row.state is RunState.RUNNING:
                await self._watch(run_id)
            elif row.waiting is not None and await wake_parents(self._engine, [run_id]):
                return False
            elif (wait := row.due_in(self._engine.store.clock.wall())) > 0:
                if shown != row.due_at:
                    shown = row.due_at
                    logger.info("effectlog: run %s of %s is due in %.1f s", run_id, self._spec.name, wait)
                    if row.error is not None and row.error.type == UNREADABLE_HERE:
                        # Without this warning, a script would hang for minutes with no explanation.
                        warn(
                            f"run {run_id} of {self._spec.name} waits for another process: {row.error.message}"
                        )
                await asyncio.sleep(min(wait, _LOOK_INTERVAL))  # Throttle polling on a busy store.
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(wait, _LONGEST_PAUSE) - _LOOK_INTERVAL):
                        await news.wait()
            else:
                return False

    async def _watch(self, run_id: str) -> None:
        """Wait until the run is no longer running. If the run has lost its owner, end that attempt."""
        while (await self._engine.read(self._engine.store.states([run_id]))).get(run_id) is RunState.RUNNING:
            gone = await self._engine.read(self._find_gone(run_id))
            if gone is not None:
                await end_abandoned(self._engine, [gone])
                return
            await asyncio.sleep(_LOOK_INTERVAL)

    async def _find_gone(self, run_id: str) -> Abandoned | None:
        """Return the run's abandoned attempt, if any. Call this on the engine's loop."""
        store = self._engine.store
        dead = await dead_owners(store, await store.owners())
        gone = [row for row in await store.lapsed(dead) if row.id == run_id]
        tasks = {row.task: self._spec for row in gone}
        return (await expire(store, gone[0], tasks, self._codec, dead)) if gone else None
