"""Determines whether a due run waits for a slot of its task, its concurrency key or a worker.

Run lists, ``show``, the web page and ``doctor`` all share these messages.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

from effectlog.model import RunState
from effectlog.printable import counted
from effectlog.store.commands import SUSPECT_CRASHES
from effectlog.store.protocol import RunFilter, SumsUpRuns

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from effectlog.doctor.facts import WorkerFacts
    from effectlog.runs.service import RunService

_MOST = 10_000
"""Maximum number of running runs to count per task."""


@dataclass(frozen=True, slots=True)
class SlotUsage:
    """The usage of the concurrency slots that are available to one task."""

    running: int
    """The number of the task's runs that are running."""
    example: str | None
    """The id of the task's newest running run."""
    limit: int | None
    """The lowest ``concurrency=`` setting that live workers report for the task."""
    workers: int
    """The total slots of the responsive workers that can execute the task. Other tasks share these slots."""
    free: int
    """The number of unused slots in the workers that can execute the task."""

    def awaited(self, *, key_busy: bool = False, crashes: int = 0, short: Callable[[str], str] = str) -> str:
        """Explain why a due run has not started, or return "" if a slot is free and it is about to start."""
        if not self.workers:
            return "waits for a worker: none that knows it gives a sign of life"
        if self.limit is not None and self.running >= self.limit and self.example is not None:
            others = f" and {counted(self.running - 1, 'other')}" if self.running > 1 else ""
            runs = "run" if others else "runs"
            return f"waits for a slot: concurrency={self.limit}, run {short(self.example)}{others} {runs}"
        if key_busy:
            return "waits for a slot: another run with its concurrency_key= runs"
        if not self.free:
            taken = f"all {self.workers:,} are" if self.workers > 1 else "the only one is"
            return f"waits for a slot in a worker: {taken} taken"
        if crashes >= SUSPECT_CRASHES:
            return f"waits to be tried alone, because {crashes} attempts lost their worker"
        return ""


async def slot_usage(
    log: RunService, tasks: Iterable[str], workers: Sequence[WorkerFacts]
) -> dict[str, SlotUsage]:
    """Return the slot usage of each task. ``workers`` must list every worker registered in the store."""
    wanted = sorted(set(tasks))
    working = [one for one in workers if one.alive and not one.silent]
    able = {task: [one for one in working if task in one.tasks] for task in wanted}
    shared = {task: {other for one in able[task] for other in one.tasks} for task in wanted}
    names = sorted(set(wanted).union(*shared.values()))
    running = dict(zip(names, await asyncio.gather(*(_running(log, name) for name in names)), strict=True))
    return {task: await _places(log, task, able[task], shared[task], running) for task in wanted}


async def _places(
    log: RunService, task: str, able: Sequence[WorkerFacts], shared: Iterable[str], running: Mapping[str, int]
) -> SlotUsage:
    found = await log.find(RunFilter(RunState.RUNNING, task, limit=1)) if running[task] else []
    limits = [one.limits[task] for one in able if task in one.limits]
    places = sum(one.concurrency for one in able)
    taken = sum(running[name] for name in shared)
    return SlotUsage(
        running=running[task],
        example=found[0].row.id if found else None,
        limit=min(limits, default=None),
        workers=places,
        free=max(0, places - taken),
    )


async def _running(log: RunService, task: str) -> int:
    query, store = RunFilter(RunState.RUNNING, task, limit=_MOST), log.engine.store
    if isinstance(store, SumsUpRuns):
        return await log.engine.read(store.count(query))
    return len(await log.find(query))
