"""Renews an owner's leases with a heartbeat, and stops attempts whose lease is lost.

The heartbeat runs on the engine's loop, so user code can't starve it. An owner stops trusting its lease
before the lease expires in the store. This local deadline is the time just before the renewal was sent, plus
the lease period, minus a margin (as in river's leadership leases). A failed renewal doesn't lose the run. The
run is lost only when the store reports it lost or the local deadline passes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
import uuid
from weakref import WeakSet

from effectlog._base.internals.forks import on_fork
from effectlog._base.printable import counted
from effectlog._base.validation import seconds
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.lease import INTERVAL, PauseDetector, trusted_until
from effectlog._core.attempt.stop import Cancelled, Lost
from effectlog._core.engine.runtime import Runtime
from effectlog._core.engine.store_outage import is_unavailable
from effectlog.clock import Duration
from effectlog.errors import ConfigurationError, EffectLogError
from effectlog.store import commands as c

logger = logging.getLogger("effectlog")


SHORTEST_LEASE = 0.05
"""The minimum lease in seconds. It only excludes unworkable values; practical leases are far longer."""


def checked_lease(lease: Duration, heartbeat: Duration | None) -> tuple[float, float]:
    """Return the lease and heartbeat interval in seconds. Raises ConfigurationError for unworkable values."""
    held = seconds(lease, "EffectLog(lease", positive=True)
    if held < SHORTEST_LEASE:
        raise ConfigurationError(
            f"EffectLog(lease={lease!r}): give at least {SHORTEST_LEASE:g} s; a renewal is a durable "
            "commit, and a shorter lease lapses while a healthy owner waits for it, so that runs are "
            "executed twice"
        )
    beat = held / 3 if heartbeat is None else seconds(heartbeat, "EffectLog(heartbeat", positive=True)
    if beat > held / 2:
        raise ConfigurationError(
            f"EffectLog(lease={held:g}, heartbeat={beat:g}): the heartbeat must be at most half of the lease "
            f"({held / 2:g} s), so that one lost renewal does not lose the run"
        )
    return held, beat


_owners: WeakSet[Owner] = WeakSet()
on_fork(after_in_child=_owners.clear)  # A forked child doesn't run its parent's attempts.


def attempts_at(run_id: str) -> list[Attempt]:
    """Return the run's attempts that are executing in this process."""
    found = (owner.attempt_of(run_id) for owner in list(_owners))
    return [attempt for attempt in found if attempt is not None]


class Owner:
    """One owner of runs: a worker, or a log that executes ``run``. Its id is random, never a process id."""

    def __init__(self, runtime: Runtime, name: str) -> None:
        self.id = uuid.uuid4().hex
        self.name = name
        self.lease = runtime.lease
        self.leaves_code_behind = False
        """Whether an attempt's code failed to stop, and may keep running until the process exits."""
        self._engine = runtime.engine
        self._heartbeat = runtime.heartbeat
        self._attempts: dict[str, Attempt] = {}
        self._started = False
        self._starting: asyncio.Task[None] | None = None
        self._task: asyncio.Task[None] | None = None
        self._beat_now: asyncio.Event | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pauses = PauseDetector()
        _owners.add(self)

    async def start(self) -> None:
        """Register this owner as alive, visibly to other processes. May be called again from any loop."""
        if not self._started:
            await self._engine.read(self._start())
            self._started = True

    async def _start(self) -> None:
        if self._task is None:
            self._loop = asyncio.get_running_loop()
            self._beat_now = asyncio.Event()
            self._pauses = PauseDetector()
            self._task = self._loop.create_task(self._keep())
        if self._starting is None or (self._starting.done() and self._starting.exception()):
            self._starting = asyncio.create_task(self._engine.store.liveness.hold(self.id))
        await asyncio.shield(self._starting)

    async def stop(self) -> None:
        """Stop the heartbeat. If task code is still running, the owner counts as alive until process exit."""
        with contextlib.suppress(EffectLogError):
            await self._engine.read(self._stop())

    async def _stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        if not self.leaves_code_behind and not self._attempts:
            await self._engine.store.liveness.drop(self.id)

    def add(self, attempt: Attempt) -> None:
        """Start renewing this attempt's lease."""
        self._attempts[attempt.run_id] = attempt

    def remove(self, attempt: Attempt) -> None:
        if self._attempts.get(attempt.run_id) is attempt:
            del self._attempts[attempt.run_id]

    def attempt_of(self, run_id: str) -> Attempt | None:
        return self._attempts.get(run_id)

    def beat(self) -> None:
        """Renew now rather than at the next heartbeat; callable from any thread."""
        if self._loop is not None and self._beat_now is not None:
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._beat_now.set)

    async def notice_pause(self) -> None:
        """Detect a process suspension and credit it to every attempt. Runs on the engine's loop."""
        pause_credit, seconds = self._pauses.look()
        if not seconds:
            return
        attempts = list(self._attempts.values())
        for attempt in attempts:
            attempt.lease.pause_credit += pause_credit
            attempt.lease.paused_for += seconds
        if attempts:
            logger.warning(
                "effectlog: the process of %s was suspended for %.1f s while it had %s under way: it or "
                "its host was stopped, or some code slept while holding the interpreter lock. That time "
                "counts against leases, but not against timeouts",
                self.name,
                seconds,
                counted(len(attempts), "run"),
            )

    async def _keep(self) -> None:
        assert self._beat_now is not None  # noqa: S101 - set before this task exists
        renewing: asyncio.Task[None] | None = None
        last = time.monotonic()
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(self._heartbeat / 4, INTERVAL)):
                    await self._beat_now.wait()
            await self.notice_pause()
            now = time.monotonic()
            due = self._beat_now.is_set() or now - last >= self._heartbeat
            self._beat_now.clear()
            # Renew in a separate task, so that a slow store doesn't delay the deadline checks.
            if due and self._attempts and (renewing is None or renewing.done()):
                last = now
                renewing = asyncio.create_task(self._renew())
            self._end_expired(now)

    def _end_expired(self, now: float) -> None:
        """Stop attempts whose lease expired. Inside ``_keep``, the loop variable would leak an attempt."""
        for attempt in list(self._attempts.values()):
            if attempt.lease.until <= now:
                attempt.end(Lost())

    async def _renew(self) -> None:
        attempts = dict(self._attempts)
        sent = time.monotonic()
        command = c.Renew(self.id, self.lease, tuple(attempt.fence for attempt in attempts.values()))
        try:
            outcome = await self._engine.renew(command, until=sent + self._heartbeat)
        except EffectLogError as error:
            level = logging.DEBUG if is_unavailable(error) else logging.WARNING  # The engine logs outages.
            logger.log(level, "effectlog: a heartbeat of %s failed and is tried again: %s", self.name, error)
            self._beat_soon()
            return
        if not isinstance(outcome, c.Renewed):
            return
        if outcome.blocked:
            self._beat_soon()
        for run_id, attempt in attempts.items():
            if run_id in outcome.lost:
                # An attempt that ended while the renewal was in flight has not lost its run.
                if self._attempts.get(run_id) is attempt and not attempt.body_is_over:
                    attempt.end(Lost())
                continue
            if run_id in outcome.blocked:
                continue  # Another transaction has locked the run, so it is neither renewed nor lost.
            attempt.lease.until = trusted_until(sent, self.lease)
            if run_id in outcome.cancelling:
                attempt.end(Cancelled())

    def _beat_soon(self) -> None:
        if self._loop is not None and self._beat_now is not None:
            self._loop.call_later(min(self._heartbeat / 4, 1.0), self._beat_now.set)
