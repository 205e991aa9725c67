"""Warns a caller whose run waits for a worker, if no live worker knows its task."""

from __future__ import annotations

import asyncio
import contextlib
import time

from effectlog._base.model import RunState
from effectlog._base.printable import sentences
from effectlog._base.user_warnings import warn
from effectlog._core.runs.service import RunService
from effectlog._core.runs.situations import served_tasks, step_of
from effectlog.errors import EffectLogError
from effectlog.store.from_url import store_flag
from effectlog.store.rules.undo import PREFIX

AFTER = 5.0
"""Seconds to wait for a due run before checking whether a live worker has registered its task."""
_BETWEEN = 0.02
"""Seconds between checks for live workers, so that thousands of callers don't query the store at once."""


class WorkerCheck:
    """Checks for a live worker after ``AFTER`` seconds, and warns at ``line`` if none exists."""

    __slots__ = ("_has_turn", "_line", "_log", "_next", "_run_id")

    def __init__(self, log: RunService, run_id: str, line: tuple[str, int]) -> None:
        self._log, self._run_id, self._line = log, run_id, line
        self._has_turn = False
        self._next: asyncio.TimerHandle | asyncio.Task[None]
        self._next = asyncio.get_running_loop().call_later(AFTER, self._take_turn)

    def cancel(self) -> None:
        self._next.cancel()
        if self._has_turn:
            self._log.next_look -= _BETWEEN  # Free the unused time slot for later callers.

    def _take_turn(self) -> None:
        self._has_turn = True
        turn = max(self._log.next_look, time.monotonic())
        self._log.next_look = turn + _BETWEEN
        self._next = asyncio.get_running_loop().call_later(turn - time.monotonic(), self._look)

    def _look(self) -> None:
        self._has_turn = False
        self._next = asyncio.create_task(_check_for_worker(self._log, self._run_id, self._line))


async def _check_for_worker(log: RunService, run_id: str, line: tuple[str, int]) -> None:
    with contextlib.suppress(EffectLogError):  # The waiting caller sees store errors itself.
        row = (await log.summary(run_id)).row
        while row.state is RunState.PENDING and (due_in := row.due_in(log.engine.store.clock.wall())) > 0:
            await asyncio.sleep(due_in + AFTER)
            row = (await log.summary(run_id)).row
        if row.state is not RunState.PENDING or log.is_first.is_past("unserved", row.task):
            return
        names = await log.engine.read(served_tasks(log))
        if (row.task in names and not row.needs_call) or not log.is_first("unserved", row.task):
            return
        own = sorted(name for name in names if not name.startswith(PREFIX))
        others = f"; the live workers know {', '.join(own)}" if own else ""
        step = (await step_of(log, run_id)).line(store_flag(log.engine.store.name))
        problem = f"result() waits for run {run_id}, and no live worker knows its task {row.task}{others}"
        warn("no-worker", sentences(problem, step), line, run_id=run_id, task=row.task)
