"""Keeps the runs of a concurrency key in order, for ``ordered=True``.

A claim knows nothing of the order. An attempt that comes too early parks its run behind the one just before
it, so each end wakes one run. Every attempt looks again, because that run may have been cancelled while older
ones go on, and because an operator may have retried an older one.
"""

from __future__ import annotations

import contextlib

from effectlog._base.model import IN_LINE, MarkKind
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.stop import Parked, Unable
from effectlog._core.effects.children import ring_of
from effectlog.errors import StoreError
from effectlog.store import commands as c


async def wait_for_turn(attempt: Attempt) -> str | None:
    """Stop the attempt unless its body may begin. Return the line's front if the run is to wait behind it."""
    engine = attempt.engine
    try:
        ahead = await engine.read(engine.reads.ahead_in_line(attempt.run_id, attempt.task.names))
        if ahead is None:
            return None
        front, last, due_at = ahead
        if await engine.read(ring_of(engine.store, attempt.run_id, [front])):
            return None  # The front waits for this run, so both would wait for ever.
    except StoreError as error:
        attempt.refuse(Unable(f"the older runs of its key could not be read: {error}"))
        return None
    if (place := attempt.run.row.due_at) < due_at <= engine.store.clock.wall():
        # A front that has waited is behind every newer run, so it gets this run's place in the queue. Each
        # place is given once, so a front that keeps failing can't starve other keys.
        with contextlib.suppress(StoreError):  # The next run that parks tries again.
            await engine.read(engine.commit_beside(c.MoveUp(front, place)))
    attempt.end(Parked(wait=c.Wait(MarkKind.RESULT, IN_LINE, runs=(last,))))
    return front
