"""Warn once when a caller waits for a run that no live worker can execute."""

from __future__ import annotations

import asyncio
import contextlib
import time
from contextvars import ContextVar
from typing import TYPE_CHECKING

from effectlog.errors import EffectLogError
from effectlog.model import RunState
from effectlog.user_warnings import warn
from effectlog.worker.maintenance import SILENT_AFTER

if TYPE_CHECKING:
    from collections.abc import Iterator

    from effectlog.runs.service import RunService

AFTER = 5.0
"""Seconds to wait for a due run before checking whether a live worker has registered its task."""

_BETWEEN = 0.02
"""Seconds between checks for live workers, so that thousands of callers don't query the store at once."""

_line: ContextVar[tuple[str, int] | None] = ContextVar("the user's line that waits", default=None)


@contextlib.contextmanager
def waiting_at(line: tuple[str, int]) -> Iterator[None]:
    """Attribute "no live worker" warnings in this context to the given line of user code."""
    token = _line.set(line)
    try:
        yield
    finally:
        _line.reset(token)


@contextlib.contextmanager
def warn_if_unserved(log: RunService, run_id: str, line: tuple[str, int]) -> Iterator[None]:
    """If the block lasts ``AFTER`` seconds, check for a live worker, and warn at ``line`` if none exists."""
    looking: list[asyncio.Task[None]] = []
    line = _line.get() or line
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle
    has_turn = False

    def take_turn() -> None:
        nonlocal timer, has_turn
        has_turn = True
        turn = max(log.next_look, time.monotonic())
        log.next_look = turn + _BETWEEN
        timer = loop.call_later(turn - time.monotonic(), look)

    def look() -> None:
        looking.append(loop.create_task(_look(log, run_id, line)))

    timer = loop.call_later(AFTER, take_turn)
    try:
        yield
    finally:
        timer.cancel()
        if has_turn and not looking:
            log.next_look -= _BETWEEN  # Free the unused time slot for later callers.
        for task in looking:
            task.cancel()


async def _look(log: RunService, run_id: str, line: tuple[str, int]) -> None:
    with contextlib.suppress(EffectLogError):  # The waiting caller sees store errors itself.
        row = (await log.summary(run_id)).row
        while row.state is RunState.PENDING and (due_in := row.due_in(log.engine.store.clock.wall())) > 0:
            await asyncio.sleep(due_in + AFTER)
            row = (await log.summary(run_id)).row
        if row.state is not RunState.PENDING or row.task in log.warned_unserved:
            return
        names = await log.engine.read(served_tasks(log))
        if row.task in names:
            return
        log.warned_unserved.add(row.task)
        others = f"; the live workers know {', '.join(sorted(names))}" if names else ""
        warn(
            f"result() waits for run {run_id}, and no live worker knows its task {row.task}{others}. The run "
            "is stored and waits: start a worker that imports the task ('effectlog worker MODULE', or "
            "'async with log.worker()'), or execute it here with log.run(...)",
            line,
            run_id=run_id,
            task=row.task,
        )


async def served_tasks(log: RunService) -> frozenset[str]:
    """Return the tasks that live workers have registered. Call this on the engine's loop."""
    store = log.engine.store
    rows = await store.workers()
    dead = await store.liveness.dead(frozenset(row.owner for row in rows))
    oldest = store.clock.wall() - SILENT_AFTER
    return frozenset(
        task for row in rows if row.owner not in dead and row.beat_at >= oldest for task in row.tasks
    )
