"""Takes over abandoned runs and claims due runs while the worker has capacity.

The claim loop runs on the worker's event loop. It polls when the store changes, when a run becomes due, and
at short intervals. It never claims more than the worker's capacity, and every claimed run is executed.
An enqueue on the same event loop may send the claim itself. Only one claim is in flight at a time.
The worker's poller (``store/turns.py``) may ask for further polls, and decides when to check other owners.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.effects.children import wake_parents
from effectlog._core.engine.run_ends import woken
from effectlog._core.engine.runtime import Runtime
from effectlog._core.engine.store_outage import is_unavailable, log_level
from effectlog._core.execution.running_attempts import RunningAttempts, task_limits
from effectlog._core.execution.takeover import (
    Abandoned,
    Takeovers,
    dead_owners,
    find_abandoned,
    forget_owners,
)
from effectlog.errors import EffectLogError, StoreClosed, StoreError, StoreTrouble
from effectlog.store import commands as c
from effectlog.store.protocol import Concurrent, Due
from effectlog.store.rows import StoredRun
from effectlog.store.rules.claims import limited_names
from effectlog.store.turns import AlwaysAlert, Claimant, Poller, TakesTurns

logger = logging.getLogger("effectlog")

LIVENESS_INTERVAL = 0.04
"""Seconds between checks for dead owner processes, while other owners have runs."""
LEASE_INTERVAL = 0.25
"""Maximum seconds between lease checks while other owners have runs. A known expiry is checked sooner."""
LEAST = 0.01
"""Minimum seconds between lease checks."""
IDLE_INTERVAL = 1.0
"""Seconds between polls when no change has been reported."""
CLAIM_LIMIT = 100
"""The maximum number of runs per claim, so that a claim never delays a heartbeat."""
_NEXT_LOOK = 0.01
"""Seconds until the next poll after a claim that took every due run."""
_LONGEST_PAUSE = 5.0
"""Maximum seconds between failed rounds. In an outage it is ``IDLE_INTERVAL``, so that work resumes soon."""


class _Sent(NamedTuple):
    """A claim in flight."""

    outcomes: asyncio.Future[list[c.Outcome]]
    tasks: Mapping[str, TaskSpec]
    claim: c.Claim
    at: float


class _Cursors:
    """Where the worker is among each task's keys."""

    def __init__(self) -> None:
        self.of_task: dict[str, c.KeyCursor] = {}
        self.walking: set[str] = set()
        """The tasks with unseen keys, for which the worker claims again."""

    def move(self, outcome: c.Outcome) -> None:
        moved = outcome.cursors if isinstance(outcome, c.Claimed) else {}
        self.of_task |= moved
        unseen = {name for name, cursor in moved.items() if cursor.rounds_left}
        # A task that has been round begins again with the next claim. Two such would never let a worker rest.
        self.walking = (self.walking or unseen) & unseen


class ClaimLoop:
    """Claims runs for one owner until ``stop`` is called."""

    def __init__(
        self,
        runtime: Runtime,
        executor: RunningAttempts,
        tasks: Callable[[], Mapping[str, TaskSpec]],
        concurrency: int,
        tick: Callable[[Mapping[str, TaskSpec]], Awaitable[tuple[bool, float]]],
    ) -> None:
        self.looked_at: float | None = None
        """The wall-clock time of the last successful poll for work."""
        self.looked = asyncio.Event()
        """Set after the first poll for work."""
        self.store_gone: asyncio.Future[StoreError] = asyncio.get_running_loop().create_future()
        """Resolves to the error that stopped claiming: the store was replaced, or its thread has ended."""
        self._runtime = runtime
        self._engine = runtime.engine
        self._executor = executor
        self._tasks = tasks
        self._concurrency = concurrency
        self._tick = tick
        """Creates scheduled runs. Returns whether it created any, and when to call it again."""
        self._loop = asyncio.get_running_loop()
        self._wake = asyncio.Event()
        self._stopping = asyncio.Event()
        self._poked = True
        self._plenty = False
        """Whether to claim without polling first: the last claim was full, or a run was just created."""
        self._cursors = _Cursors()
        self._sent: _Sent | None = None
        self._failure: Exception | None = None
        """The error of a claim, until the loop has reported it."""
        self._shares = True
        """Whether an enqueue may send the next claim: the last one succeeded and took at most one run.

        Under load, a claim that waits for the next batch takes more runs, and so fewer claims are needed.
        """
        self._locks_limits = isinstance(runtime.store, Concurrent)
        """Whether claiming a task with a concurrency limit may wait for a lock that no enqueue needs."""
        self._context = contextvars.copy_context()
        """The context that attempts inherit, even if an enqueue sent their claim."""
        self._owners: dict[str, str] = {}
        self._unforgotten: dict[str, str] = {}
        """Dead owners whose takeover is unfinished. The store stops naming them when it ends."""
        self._owners_changed = self._alarmed = True
        self._owners_at = self._leases_at = self._claim_at = 0.0
        self._lapse_at = math.inf
        self._wake_at = 0.0
        """When to next check the runs that await other runs."""
        self._takeovers = Takeovers(runtime.engine, self.look_around)
        if isinstance(runtime.store, TakesTurns):
            owner = executor.owner
            self._poller: Poller = runtime.store.lookout(
                Claimant(owner.id, owner.lease, tasks, self._rouse, self._alarm)
            )
        else:
            self._poller = AlwaysAlert(runtime.store)
            runtime.engine.changes.listen(self.poke)
            runtime.engine.changes.listen(self.look_around, others=True)
        self._running = self._loop.create_task(self._run())
        self._running.add_done_callback(lambda _: self._poller.close())
        runtime.engine.workers.add(self)

    @property
    def at_work(self) -> bool:
        return not (self._stopping.is_set() or self._running.done())

    def began_within(self, run_id: str, seconds: float) -> bool:
        """Whether the worker began to execute this run that recently, and still does. Thread-safe."""
        attempt = self._executor.owner.attempt_of(run_id)
        if attempt is None or attempt.stop is not None:
            return False
        return time.monotonic() - attempt.began < seconds

    async def stop(self) -> None:
        """Stop after the current round, because any runs that the round claims must be executed."""
        self._stopping.set()
        self._wake.set()
        self._engine.changes.unlisten(self.poke)
        self._engine.changes.unlisten(self.look_around)
        self._engine.workers.discard(self)
        await asyncio.wait({self._running})
        if self._sent is not None:
            await asyncio.wait({self._sent.outcomes})
        self._takeovers.stop()

    def look_around(self, _: bool = False) -> None:
        """Note that another process changed the store and may now own runs. Thread-safe."""
        if not self._watching:
            self._owners_at = time.monotonic()  # Claim first: a new owner was alive a moment ago.
        self._owners_changed = True
        self.poke()

    def poke(self, due: bool = False) -> None:
        """Wake the claim loop because a run may be due, or certainly is if ``due`` is set. Thread-safe."""
        self._plenty = self._plenty or due
        if not self._poked:
            self._poked = True
            self._rouse()

    def _rouse(self, due: bool = False) -> None:
        """Start a round, which asks the store nothing unless it is time to or a run is ``due``."""
        if due:
            self.poke(due)
        else:
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._wake.set)

    def _alarm(self) -> None:
        self._alarmed = True
        self._rouse()

    async def _run(self) -> None:
        name = self._executor.owner.name
        pause = LIVENESS_INTERVAL
        while not self._stopping.is_set():
            try:
                next_in = await self._round()
            except StoreClosed as error:
                # Closing a log stops its workers first, so this error means that the engine's thread died.
                self.store_gone.set_result(error)
                return
            except Exception as error:
                if isinstance(error, StoreError) and error.reason is StoreTrouble.STORE_GONE:
                    # The store's message is enough, so omit the traceback.
                    logger.error("effectlog: %s claims nothing more: %s", name, error)  # noqa: TRY400
                    self.store_gone.set_result(error)
                    return
                pause = min(pause * 2, IDLE_INTERVAL if is_unavailable(error) else _LONGEST_PAUSE)
                known = isinstance(error, EffectLogError)
                message = "effectlog: %s can't claim and tries again: %s"
                logger.log(log_level(error), message, name, error, exc_info=not known)
                await is_set_within(self._stopping, pause)  # Calls to ``poke`` don't shorten this backoff.
            else:
                pause = LIVENESS_INTERVAL
                await woken(self._wake, max(0.0, next_in))
                # An attempt frees its capacity a turn after its last commit is reported. Poll once for both.
                await asyncio.sleep(0)

    async def _round(self) -> float:
        """Take over abandoned runs, tick schedules and claim. Return the seconds until the next round."""
        tasks = self._tasks()
        if self._poked:
            self._poked = False
            self._claim_at = 0.0  # A claim stays due even if this round fails.
        taken_over, dead = await self._take_over(tasks)
        created, tick_at = await self._tick(tasks)
        if created or taken_over or time.monotonic() >= min(self._claim_at, self._poller.look_at):
            self._claim_at = 0.0
            next_in = await self._claim(tasks)
            self._claim_at = time.monotonic() + min(IDLE_INTERVAL, next_in)
        await forget_owners(self._engine, dead)  # Its commits would delay the claim.
        next_at = min(self._claim_at, self._poller.look_at, tick_at)
        if self._alert:
            owners_at = self._owners_at + LIVENESS_INTERVAL if self._watching else math.inf
            next_at = min(next_at, owners_at, self._leases_at)
        return next_at - time.monotonic()

    # --- others' runs --------------------------------------------------------------------------

    @property
    def _alert(self) -> bool:
        return self._poller.alert or self._alarmed

    @property
    def _watching(self) -> bool:
        """Whether other owners have runs, or may have claimed some since the last check."""
        return self._owners_changed or any(owner != self._executor.owner.id for owner in self._owners)

    async def _take_over(self, tasks: Mapping[str, TaskSpec]) -> tuple[bool, frozenset[str]]:
        """Return whether a run was taken over, and the dead owners that have no run left."""
        if not self._alert:
            return False, frozenset()
        now = time.monotonic()
        leases_due, self._alarmed = self._alarmed or now >= self._leases_at, False
        if not leases_due and not (self._watching and now >= self._owners_at + LIVENESS_INTERVAL):
            return False, frozenset()
        self._owners_at = now
        outage = self._engine.outage
        gone, dead = await self._engine.read(
            outage.tracked_quick(self._find_gone, tasks, leases_due=leases_due)
        )
        if leases_due:
            self._leases_at = now + IDLE_INTERVAL
        if self._watching:
            self._leases_at = min(self._leases_at, now + LEASE_INTERVAL, max(self._lapse_at, now + LEAST))
        ended = await self._takeovers.end(gone)
        self._owners_changed |= bool(ended or dead)
        # Forget dead owners only after their runs are taken over, or they would stop counting as dead.
        if self._takeovers.unfinished:
            self._unforgotten = {owner: self._owners[owner] for owner in dead}
            return ended, frozenset()
        self._unforgotten = {}
        return ended, dead

    async def _find_gone(
        self, tasks: Mapping[str, TaskSpec], *, leases_due: bool
    ) -> tuple[list[Abandoned], frozenset[str]]:
        """Find abandoned runs and dead owners. Runs on the engine's loop to save thread switches."""
        store = self._engine.store
        if self._owners_changed or leases_due:
            self._owners_changed = False
            self._owners = self._unforgotten | await store.owners()
        others = {owner: clock for owner, clock in self._owners.items() if owner != self._executor.owner.id}
        dead = await dead_owners(store, others) if others else frozenset()
        if leases_due:
            self._lapse_at = await self._next_lapse() if others and not dead else math.inf
        if not dead and not leases_due:
            return [], dead
        return await find_abandoned(store, tasks, self._runtime.codec, dead), dead

    async def _next_lapse(self) -> float:
        """Return the monotonic time of the next lease expiry, or infinity if the store doesn't know it."""
        seconds = await self._engine.reads.next_lapse()
        return math.inf if seconds is None else time.monotonic() + seconds

    # --- due runs ------------------------------------------------------------------------------

    async def _claim(self, tasks: Mapping[str, TaskSpec]) -> float:
        """Claim while runs are due and the worker has capacity. Return the seconds until more are due."""
        next_in, poller = IDLE_INTERVAL, self._poller
        while not self._stopping.is_set():
            await self._await_claim()
            full = self._executor.room(self._concurrency) <= 0
            # A full worker that others rely on has to tell them of the runs that it leaves.
            polls = poller.ready if full else not self._plenty
            if polls := polls or time.monotonic() >= min(self._wake_at, poller.look_at):
                due = await self._poll(list(tasks))
                next_in = IDLE_INTERVAL if due.next_in is None else due.next_in
                if not due.now:
                    break
            if self._sent is not None:  # An enqueue has sent a claim meanwhile.
                next_in = _NEXT_LOOK
                break
            if (claim := self._next_claim(tasks)) is None:
                break
            outcomes = self._send(claim, tasks)
            await self._await_claim()
            if not self._plenty and self._cursors.walking:
                next_in = _NEXT_LOOK  # Without a pause, a walk past many keys would delay other writers.
                break
            # A concurrency or crash limit blocks the due runs. The blocking run's end will wake this loop.
            if not (runs := _runs_of(outcomes.result())) and polls:
                break
            if not self._plenty:
                # Start the claimed runs before a poll.
                next_in = _NEXT_LOOK if poller.should_poll_after(runs) else IDLE_INTERVAL
                break
        if self._executor.room(self._concurrency) > 0:
            poller.set_ready(True)
        self.looked_at = self._engine.store.clock.wall()
        self.looked.set()
        return min(next_in, poller.look_at - time.monotonic())

    async def _poll(self, names: list[str]) -> Due:
        """Ask whether runs are due. When it is time, first wake the runs whose awaited runs have ended."""
        while True:
            wakes = self._poller.should_wake_parents(self._wake_at)
            if wakes:
                self._wake_at = time.monotonic() + IDLE_INTERVAL
            due = await self._engine.read(self._engine.outage.tracked_quick(self._poller.due, names))
            if not wakes or self._stopping.is_set() or not await wake_parents(self._engine, due.to_wake):
                break
            self._wake_at = 0.0  # More runs may need waking.
        if not due.now:
            self._plenty = self._plenty and self._poked
        elif self._executor.room(self._concurrency) <= 0:
            self._poller.set_ready(False)
        return due

    def _executed(self, _: object) -> None:
        self._wake_at = 0.0  # Another run may await this run, or this run may now await others.
        self.poke()

    # --- one claim -----------------------------------------------------------------------------

    def claim_with(self, commands: Sequence[c.CreateRuns], created: asyncio.Future[list[c.Outcome]]) -> bool:
        """Send a claim in an enqueue's transaction. Like any claim, it takes the longest overdue runs.

        Only an enqueue on the worker's own loop qualifies: it proves that the loop isn't blocked or closed.
        """
        if created.get_loop() is not self._loop or self._sent is not None or not self._shares:
            return False
        if not self.at_work or self._executor.room(self._concurrency) <= 0:
            return False
        tasks = self._tasks()
        if not any(run.due_at_once and run.task in tasks for command in commands for run in command.runs):
            return False
        claim = self._next_claim(tasks)
        if claim is None or (self._locks_limits and limited_names([claim])):
            return False
        self._send(claim, tasks)
        # Start the attempts, and so their heartbeat, before the enqueuer resumes and can block the loop.
        created.add_done_callback(self._start_claimed, context=self._context)
        return True

    def _next_claim(self, tasks: Mapping[str, TaskSpec]) -> c.Claim | None:
        """Return a claim for the free capacity, or None if the worker is full or stopping."""
        limit = min(self._executor.room(self._concurrency), CLAIM_LIMIT)
        if limit <= 0 or self._stopping.is_set():
            return None
        if lacking := self._runtime.without_codec.copy():  # A plain call's thread may add to it.
            left = {name for name, backoff in lacking.items() if backoff.applies(time.time())}
            if not (tasks := {name: one for name, one in tasks.items() if one.name not in left}):
                return None
        owner, suspects = self._executor.owner, not self._executor.has_suspect
        due_from = self._poller.due_from
        limits = task_limits(tasks, self._cursors.of_task)
        return c.Claim(owner.id, owner.name, owner.lease, limits, limit, suspects, None, due_from)

    def _send(self, claim: c.Claim, tasks: Mapping[str, TaskSpec]) -> asyncio.Future[list[c.Outcome]]:
        at = time.monotonic()
        outcomes = self._engine.submit(claim)
        self._sent = _Sent(outcomes, tasks, claim, at)
        outcomes.add_done_callback(self._start_claimed, context=self._context)
        return outcomes

    def _start_claimed(self, _: object) -> None:
        """Start the runs of the claim in flight, if it has returned."""
        sent = self._sent
        if sent is None or not sent.outcomes.done():
            return
        # An eager task runs before its attempt is counted, so its enqueue must not send another claim.
        self._sent, self._shares = None, False
        try:
            runs = _runs_of(sent.outcomes.result())
            declared = self._tasks() if runs else {}  # A task may have been redeclared meanwhile.
            for run in runs:
                task = declared.get(run.row.task) or sent.tasks[run.row.task]
                self._executor.start(run, task, sent.at).add_done_callback(self._executed)
        except Exception as error:
            self._failure = error
            self.poke()
        else:
            self._cursors.move(sent.outcomes.result()[0])
            self._shares = len(runs) <= 1
            self._plenty = len(runs) == sent.claim.limit
            self._poller.claimed(sent.claim, len(runs))

    async def _await_claim(self) -> None:
        """Wait until the runs of the claim in flight have started. Raise the error of a failed claim."""
        if self._sent is not None:
            try:
                with contextlib.suppress(EffectLogError):
                    await asyncio.shield(self._sent.outcomes)
            except asyncio.CancelledError:  # The event loop is ending, so release what the claim returns.
                self._executor.end_effects()
                raise
            self._start_claimed(None)  # Awaiting a finished future doesn't wait for its callbacks.
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure


def _runs_of(outcomes: Sequence[c.Outcome]) -> Sequence[StoredRun]:
    return outcomes[0].runs if isinstance(outcomes[0], c.Claimed) else ()


async def is_set_within(event: asyncio.Event, seconds: float) -> bool:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            return await event.wait()
    return event.is_set()
