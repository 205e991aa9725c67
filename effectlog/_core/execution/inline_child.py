"""Executes an *inline child run*: an attempt of another run, in the slot of the attempt that waits for it.

The child belongs to the caller's owner and runs on that owner's event loop, so heartbeats, draining and
closing treat it like any other attempt. It counts as an active call, so the caller's attempt ends after it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, NamedTuple, cast

from effectlog._core import telemetry
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.calls import InFlight
from effectlog._core.attempt.stop import Released
from effectlog._core.attempt.writes import record_failures
from effectlog._core.context import CallersTransaction
from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.effects.sync_or_async import Operation
from effectlog._core.execution.execute_attempt import STOP_GRACE
from effectlog._core.execution.running_attempts import RunningAttempts
from effectlog.store import commands as c

_POLL = 0.1
"""Seconds between checks whether the caller's attempt has begun to end."""
_hosting: set[asyncio.Task[None]] = set()
"""Keeps the tasks alive, because an event loop refers to them only weakly."""


class Taken(NamedTuple):
    """The outcomes of the commands before the claim, and the child's call if the claim got the run."""

    outcomes: list[c.Outcome]
    child: InFlight | None


class Take(Operation[Taken]):
    """Commit ``before`` and a claim of the run in one transaction. Begin to execute a claimed run."""

    attempt: Attempt
    task: TaskSpec
    run_id: str
    before: tuple[c.Command, ...] = ()
    callers: tuple[CallersTransaction, ...] = ()
    shielded = True

    def block(self) -> Taken:
        return self._begin().result()

    def wait(self) -> asyncio.Future[Taken]:
        return asyncio.wrap_future(self._begin())

    def _begin(self) -> Future[Taken]:
        """Hand the work to the owner's loop, where no cancelled caller can leave a claimed run behind."""
        attempt, host = self.attempt, self.attempt.host
        if attempt.engine.inherited or host.loop.is_closed():
            raise attempt.engine.closed_error()
        if self.before and not self.task.after_doubt:
            record_failures(attempt)
        taken: Future[Taken] = Future()
        taken.set_running_or_notify_cancel()
        key, call = attempt.calls.enter_wait(f"run of {self.task.name}")

        def start() -> None:
            hosting = asyncio.create_task(self._host(taken, call))
            _hosting.add(hosting)
            hosting.add_done_callback(end)

        def end(hosting: asyncio.Task[None]) -> None:
            _hosting.discard(hosting)
            attempt.calls.leave(key)
            if not taken.done():  # The claim failed, or the loop is being closed.
                taken.set_exception(attempt.signal() if hosting.cancelled() else hosting.exception())

        telemetry.pass_context(context := host.context.copy())
        host.loop.call_soon_threadsafe(start, context=context)
        return taken

    async def _host(self, taken: Future[Taken], call: InFlight) -> None:
        caller = self.attempt
        host = cast("RunningAttempts", caller.host)
        sent = time.monotonic()
        outcomes, claimed = await host.claim(
            self.run_id, self.task, self.before, until=caller.lease.until, chain=caller.chain
        )
        if claimed is None:
            taken.set_result(Taken(outcomes, None))
            return
        child, running = host.start_inline_child(claimed, self.task, sent, *caller.callers, *self.callers)
        caller.inline_children += (child,)
        child.errors.of_inner_runs = caller.errors.of_inner_runs
        try:
            caller.release_inline_children()
            taken.set_result(Taken(outcomes, call))
            await _wait_for_child(caller, child, running)
        finally:
            caller.inline_children = tuple(other for other in caller.inline_children if other is not child)


async def _wait_for_child(caller: Attempt, child: Attempt, running: asyncio.Task[Any]) -> None:
    """Wait for the child. Once the caller ends, give it one lease period, and its requests their time."""

    async def run_while(condition: Callable[[], bool]) -> None:
        while not running.done() and condition():
            await asyncio.wait({running}, timeout=_POLL)

    await run_while(lambda: caller.stop is None)
    limit = time.monotonic() + caller.runtime.lease
    await run_while(lambda: child.stop is None and time.monotonic() < limit)
    if running.done():
        return
    child.release_when_quiet()
    limit = time.monotonic() + caller.runtime.lease
    # A draining worker sets its own limit.
    await run_while(lambda: child.calls.drained or time.monotonic() < child.calls.requests_due_at(limit))
    if not running.done():
        child.end(Released())
        await asyncio.wait({running}, timeout=STOP_GRACE)
