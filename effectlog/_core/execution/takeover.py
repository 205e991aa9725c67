"""Takes over runs whose owner has died or whose lease has expired."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from effectlog._base import user_warnings
from effectlog._base.model import WORKER_LOST, AttemptOutcome, ErrorInfo, RunState
from effectlog._core import telemetry
from effectlog._core.context import hooks
from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.engine.batches import is_busy
from effectlog._core.engine.engine import Engine
from effectlog._core.engine.store_outage import log_level
from effectlog._core.execution.attempt_log import after_failure
from effectlog._core.execution.crash_count import crashes_without_progress
from effectlog._core.execution.on_held import with_notice
from effectlog._core.execution.outcome import dead_letter_run
from effectlog._core.next_step import Situation, look_first
from effectlog.codec import Codec
from effectlog.errors import CodecUnavailable, EffectLogError, StoreClosed, StoreError, StoreTrouble
from effectlog.store import commands as c
from effectlog.store.from_url import store_flag
from effectlog.store.protocol import Store
from effectlog.store.rows import RunRow, StoredRun

logger = logging.getLogger("effectlog")

PROMPT = 0.3
"""Seconds that the claim loop waits for a takeover, so that it can claim the runs in the same round."""
_AGAIN = 30.0
"""Seconds before retrying a takeover that the store refused, for example because of a damaged row."""
_BECAME = {
    RunState.FAILED: (logging.ERROR, "; it is a dead letter"),
    RunState.HELD: (logging.WARNING, "; an effect is in doubt, and it is held for a decision"),
}


class Abandoned(Struct, frozen=True):
    """A run that has lost its owner, with the reason and the command that ends its attempt."""

    run: RunRow
    reason: str
    command: c.EndAttempt
    whole: StoredRun | None = None
    """The complete run, loaded only if it may have reached its crash limit."""

    def report(self, moved: c.RunMoved, store: str, *, by_worker: bool) -> None:
        """Log the takeover. If several processes found the run, only the one that took it over logs."""
        level, became = _BECAME.get(moved.state, (logging.INFO, ""))
        run, whole = self.run, self.whole
        key = None if whole is None else whole.idempotency_key
        if whole is not None and moved.state is RunState.FAILED:
            now = Situation(replace(whole, row=replace(run, state=moved.state, error=self.command.error)))
            became += f" after crash {run.crashes + 1}. {after_failure(now, self.command.on_dead, store)}"
        elif moved.state is RunState.HELD:
            became += f". {look_first(run.id).line(store_flag(store))}"
        logger.log(
            level,
            "effectlog: run %s of %s%s is taken over from attempt %s: %s%s",
            run.id,
            run.task,
            "" if key is None else f" for {key!r}",
            run.attempt,
            self.reason,
            became,
            extra=user_warnings.line_about(
                run.id,
                run.task,
                run.attempt,
                idempotency_key=key,
                correlation_id=None if whole is None else whole.correlation_id,
                trace_id=None if whole is None else telemetry.trace_id_of(whole),
            )
            | {user_warnings.ALOUD: by_worker and moved.state in _BECAME},
        )
        telemetry.taken_over(self.run, self.reason, self.command, moved)


async def end_abandoned(
    engine: Engine, gone: Sequence[Abandoned], *, by_worker: bool = False
) -> frozenset[str]:
    """End abandoned attempts, except those that another process has already ended.

    Returns the ids of runs whose row is locked by another transaction.
    """
    try:
        outcomes = await engine.read(engine.commit_beside(*(one.command for one in gone)))
    except StoreError as error:
        if error.reason is not StoreTrouble.RUN_LOCKED:
            raise
        return frozenset(one.run.id for one in gone)
    pairs = list(zip(gone, outcomes, strict=True))
    for one, outcome in pairs:
        if isinstance(outcome, c.RunMoved):
            one.report(outcome, engine.store.name, by_worker=by_worker)
            if telemetry.traces():
                await _trace(engine, one)
    return frozenset(one.run.id for one, outcome in pairs if is_busy(outcome))


async def _trace(engine: Engine, gone: Abandoned) -> None:
    """Emit the span of an attempt that was taken over, because its own process could not."""
    run, dead = gone.run, gone.run.owner in gone.command.dead_owners
    with suppress(EffectLogError):
        stored = await engine.read(engine.store.get(run.id))
        if stored is not None:
            telemetry.lost(stored, run.attempt, engine.store.name, dead=dead, released=run.releasing)


async def forget_owners(engine: Engine, dead: Iterable[str]) -> None:
    """Delete dead owners' worker rows, and then the liveness records that prove them dead.

    In the opposite order, a killed worker could be shown as alive.
    """
    if owners := sorted(dead):
        await engine.commit(*map(c.RemoveWorker, owners))
        await engine.read(_forget(engine, owners))


async def _forget(engine: Engine, owners: Iterable[str]) -> None:
    """Delete the owners' liveness records. Runs on the engine's loop to avoid a thread switch per owner."""
    for owner in owners:
        await engine.store.liveness.forget(owner)


class Takeovers:
    """Ends abandoned attempts. An attempt that can't be ended delays neither other takeovers nor claims.

    ``over`` is called when a takeover finishes after its caller has stopped waiting.
    """

    def __init__(self, engine: Engine, over: Callable[[], None]) -> None:
        self._engine = engine
        self._over = over
        self._under_way: dict[str, asyncio.Task[bool]] = {}
        self._locked: set[str] = set()
        self._refused: dict[str, float] = {}
        """Runs that the store refused to change, with the time of the next try."""

    @property
    def unfinished(self) -> bool:
        """Whether any abandoned attempt has not been ended yet."""
        return bool(self._under_way or self._locked or self._refused)

    async def end(self, gone: Sequence[Abandoned]) -> bool:
        """Start any takeovers not yet in progress and wait briefly. Return True if an attempt was ended."""
        now = time.monotonic()
        self._refused = {run_id: again for run_id, again in self._refused.items() if again > now}
        new = [one for one in gone if one.run.id not in self._under_way.keys() | self._refused.keys()]
        if not new:
            return False
        task = asyncio.create_task(self._end(new))
        self._under_way |= dict.fromkeys((one.run.id for one in new), task)
        known_locked = all(one.run.id in self._locked for one in new)
        done, _ = await asyncio.wait({task}, timeout=0 if known_locked else PROMPT)
        if not done:
            task.add_done_callback(self._ended_late)
            return False
        return task.result()

    async def _end(self, gone: Sequence[Abandoned]) -> bool:
        runs = {one.run.id for one in gone}
        try:
            locked = await end_abandoned(self._engine, gone, by_worker=True)
            self._log_locked(one for one in gone if one.run.id in locked - self._locked)
            self._locked = (self._locked - runs) | locked
            return len(locked) < len(gone)
        except StoreError as error:
            unwritable = error.reason in (StoreTrouble.TAKES_NO_WRITES, StoreTrouble.STORE_GONE)
            if error.transient or unwritable or isinstance(error, StoreClosed):
                raise  # The error concerns the whole store, not one run.
            return await self._end_apart(gone, error)
        finally:
            for run_id in runs:
                self._under_way.pop(run_id, None)

    async def _end_apart(self, gone: Sequence[Abandoned], error: StoreError) -> bool:
        """Retry each takeover separately after a permanent error, so one damaged row can't block the rest."""
        if len(gone) > 1:
            return any([await self._end([one]) for one in gone])
        run = gone[0].run
        logger.error("effectlog: run %s of %s can't be taken over: %s", run.id, run.task, error)
        self._refused[run.id] = time.monotonic() + _AGAIN
        return False

    def _log_locked(self, gone: Iterable[Abandoned]) -> None:
        for one in gone:
            logger.warning(
                "effectlog: run %s of %s can't be taken over yet: its row is locked by another session's "
                "open transaction; find the session that is idle in a transaction and end it",
                one.run.id,
                one.run.task,
                extra={"run_id": one.run.id, "task": one.run.task},
            )

    def _ended_late(self, task: asyncio.Task[bool]) -> None:
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            logger.log(log_level(error), "effectlog: a takeover failed and is tried again: %s", error)
        elif task.result():
            self._over()

    def stop(self) -> None:
        """Stop waiting for takeovers. Commands that were already submitted are still applied."""
        for task in set(self._under_way.values()):
            task.cancel()


async def dead_owners(store: Store, owners: Mapping[str, str]) -> frozenset[str]:
    """Return the owners that are known to be dead. ``owners`` maps each owner to its lease clock."""
    here = store.clock.identity
    same = frozenset(owner for owner, clock in owners.items() if clock == here)
    other = frozenset(owners) - same
    dead = await store.liveness.dead(same) if same else frozenset()
    return dead | (await store.liveness.dead(other, rebooted=True) if other else frozenset())


async def expire(
    store: Store, run: RunRow, tasks: Mapping[str, TaskSpec], codec: Codec, dead: frozenset[str]
) -> Abandoned:
    """Build the takeover of an abandoned run: a retry, or a dead letter after too many crashes."""
    fence = c.Fence(run.id, run.attempt)
    how = "its process died" if run.owner in dead else "its lease ran out"
    if run.releasing:  # Not a crash: the worker was shutting down and couldn't interrupt the task's code.
        message = (
            f"attempt {run.attempt} was given back by its worker, which stopped before the task did ({how})"
        )
        given_back = c.EndAttempt(
            fence,
            AttemptOutcome.EXPIRED,
            RunState.PENDING,
            guard=c.Guard.LAPSED,
            dead_owners=dead,
            error=ErrorInfo("effectlog.AttemptOver", message),
        )
        return Abandoned(run, "released", given_back)
    crashes = run.crashes + 1
    task = tasks.get(run.task)
    whole = None
    if task is not None and task.retry.ends_after_crash(crashes):
        whole = await store.get(run.id)  # The run may have made progress between crashes.
        # If the run's own limit is lower than its task's, its next attempt notices that.
        task = task if whole is None else hooks.task_of_run(task, whole, codec)
    in_place = 0 if whole is None else crashes_without_progress(whole, run.attempt)
    how += f"; crash {crashes}"
    if 0 < in_place < crashes:
        how += f", {in_place} since it last recorded something new"
    error = ErrorInfo(WORKER_LOST, f"worker lost: attempt {run.attempt} did not end by itself ({how})")
    command = c.EndAttempt(
        fence, AttemptOutcome.EXPIRED, RunState.PENDING, guard=c.Guard.LAPSED, dead_owners=dead, error=error
    )
    if task is not None and whole is not None and task.retry.ends_after_crash(in_place):
        with suppress(CodecUnavailable):  # The run's next attempt then notices the limit.
            on_dead = dead_letter_run(task, whole, error, codec)
            failed = replace(command, state=RunState.FAILED, on_dead=on_dead)
            command = with_notice(failed, task, whole, whole.effects, whole.marks, codec)
    return Abandoned(run, "process dead" if run.owner in dead else "expired", command, whole)


async def find_abandoned(
    store: Store, tasks: Mapping[str, TaskSpec], codec: Codec, dead: frozenset[str]
) -> list[Abandoned]:
    return [await expire(store, run, tasks, codec, dead) for run in await store.lapsed(dead)]
