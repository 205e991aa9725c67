"""Reads what decides whether a due run gets a worker: live workers, their queues and slots, and pauses."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime

from effectlog._base.model import LimitRecord, RunState
from effectlog._base.printable import counted
from effectlog._core.runs.service import RunService
from effectlog._core.worker.limits import list_limits
from effectlog._core.worker.maintenance import SILENT_AFTER
from effectlog._core.worker.worker_status import Order, order_of, queues_of, worker_of
from effectlog.clock import utc
from effectlog.store.commands import SUSPECT_CRASHES
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import StoredSummary
from effectlog.store.rules.undo import PREFIX


@dataclass(frozen=True, slots=True)
class WorkerFacts:
    """A worker that is currently registered in the store.

    ``silent``: the worker let a lease expire or has not reported for a minute, though it may still exist.
    ``cut_off``: the worker lacks the database session that shows other processes that it is alive.
    """

    name: str
    host: str
    pid: int
    concurrency: int
    alive: bool
    reported_at: datetime
    claimed_at: datetime | None
    tasks: tuple[str, ...]
    silent: bool = False
    cut_off: bool = False
    limits: dict[str, int] = field(default_factory=dict)
    """The ``concurrency=`` setting of each of the worker's tasks that has one."""
    order: Order = field(default_factory=Order)

    @property
    def main_tasks(self) -> tuple[str, ...]:
        """The worker's task names for display, omitting ``srv.shop.sell`` if ``shop.sell`` is also listed.

        A task has both names if its module was imported from the module's own directory. The tasks that
        undo these are omitted too.
        """
        names = set(self.tasks)
        own = (task for task in self.tasks if not task.startswith(PREFIX))
        return tuple(task for task in own if names.isdisjoint(_suffixes(task)))


def _suffixes(task: str) -> Iterator[str]:
    while task:
        task = task.partition(".")[2]
        yield task


async def workers_of(
    log: RunService, late: Container[str | None] = (), cut_off: Container[str] = ()
) -> tuple[WorkerFacts, ...]:
    """Return every worker registered in the store. A worker counts as alive unless it is provably dead.

    ``late`` holds the owners with an expired lease. ``cut_off`` holds the owners without a database session.
    """
    store = log.engine.store
    rows = await log.engine.read(store.workers())
    dead = await log.engine.read(store.liveness.dead(frozenset(row.owner for row in rows)))
    oldest = store.clock.wall() - SILENT_AFTER
    return tuple(
        WorkerFacts(
            row.worker,
            row.host,
            row.pid,
            row.concurrency,
            alive=row.owner not in dead,
            reported_at=utc(row.beat_at),
            claimed_at=None if row.claimed_at is None else utc(row.claimed_at),
            tasks=row.tasks,
            silent=row.owner in late or row.beat_at < oldest,
            cut_off=row.owner in cut_off,
            limits={task: limit for task, limit in row.limits.items() if limit},
            order=order_of(row),
        )
        for row in rows
    )


def known_tasks(workers: Iterable[WorkerFacts]) -> frozenset[str]:
    return frozenset(task for worker in workers if worker.alive for task in worker.tasks)


def unserved_queues(workers: Sequence[WorkerFacts]) -> dict[str, str]:
    """Return the queue of each task that has one and that no responsive worker serves."""
    served = known_tasks(worker for worker in workers if not worker.silent)
    queues = queues_of(worker.order for worker in workers if worker.alive)
    return {task: queue for task, queue in queues.items() if task not in served}


async def pauses(log: RunService) -> tuple[LimitRecord, ...]:
    """Return the destinations that an operator or an outage has paused. A ``Retry-After`` needs no person."""
    return tuple(limit for limit in await list_limits(log.engine) if limit.paused_by or limit.down_since)


# --- Concurrency slots --------------------------------------------------------------------------------------
# Run lists, ``show``, the web page and ``doctor`` all share these messages.

NEWEST = 500
"""Maximum number of pending or waiting runs to inspect individually."""
_MOST_RUNNING = 10_000
"""Maximum number of running runs to count per task."""


@dataclass(frozen=True, slots=True)
class SlotUsage:
    running: int
    example: str | None
    """The id of the task's newest running run."""
    limit: int | None
    """The lowest ``concurrency=`` setting that live workers report for the task."""
    workers: int
    """The total slots of the responsive workers that can execute the task. Other tasks share these slots."""
    free: int
    """The number of unused slots in the workers that can execute the task."""
    per_key: int | None = 1
    """How many runs of one key may execute at once, or None if the keys only take turns."""
    queue: str | None = None
    """The task's queue, if no responsive worker serves it."""
    behind: str | None = None
    """A task of a higher priority whose due runs go first."""

    def key_is_full(self, run: StoredSummary) -> bool:
        return self.per_key is not None and max(run.key_busy, run.key_running) >= self.per_key

    def awaited(self, *, key_busy: bool = False, crashes: int = 0, short: Callable[[str], str] = str) -> str:  # noqa: PLR0911
        """Explain why a due run has not started, or return "" if a slot is free and it is about to start."""
        if self.queue:
            return f"waits for {worker_of(self.queue)}"
        if not self.workers:
            return "waits for a worker: none that knows it gives a sign of life"
        if self.limit is not None and self.running >= self.limit and self.example is not None:
            others = f" and {counted(self.running - 1, 'other')}" if self.running > 1 else ""
            runs = "run" if others else "runs"
            return f"waits for a slot: concurrency={self.limit}, run {short(self.example)}{others} {runs}"
        if key_busy and self.per_key != 1:
            return f"waits for a slot: its key has reached concurrency_per_key={self.per_key}"
        if key_busy:
            return "waits for a slot: another run with its concurrency_key= runs"
        if self.behind:
            return f"waits behind {self.behind}, which has a higher priority"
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
    # Each worker's tasks of a higher priority than a wanted one, highest first.
    above = {task: [_above(task, one) for one in working if task in one.tasks] for task in wanted}
    rivals = {name for lists in above.values() if all(lists) for names in lists for name in names}
    able = {task: [one for one in working if task in one.tasks] for task in rivals.union(wanted)}
    shared = {task: {other for one in able[task] for other in one.tasks} for task in able}
    names = sorted(set(wanted).union(*shared.values()))
    counts = (log.count(RunFilter(RunState.RUNNING, name, limit=_MOST_RUNNING)) for name in names)
    running = dict(zip(names, await asyncio.gather(*counts), strict=True))
    usage, queues = {}, unserved_queues(workers)
    for task, its_workers in able.items():
        newest = await log.find(RunFilter(RunState.RUNNING, task, limit=1)) if running[task] else []
        slots = sum(one.concurrency for one in its_workers)
        per_key = [one.order.per_key.get(task, 1) for one in its_workers]
        usage[task] = SlotUsage(
            running=running[task],
            example=newest[0].row.id if newest else None,
            limit=min((one.limits[task] for one in its_workers if task in one.limits), default=None),
            workers=slots,
            free=max(0, slots - sum(running[name] for name in shared[task])),
            per_key=None if None in per_key else max(filter(None, per_key), default=1),
            queue=queues.get(task),
        )
    wants = {name: await _wants(log, name, usage[name]) for name in rivals}
    for task, lists in above.items():
        ahead = [[name for name in higher if wants.get(name)] for higher in lists]
        # One worker without more urgent work is enough for the run to get its turn, and so is a spare slot.
        if ahead and all(ahead) and sum(wants[name] for name in set().union(*ahead)) >= usage[task].free:
            usage[task] = replace(usage[task], behind=ahead[0][0])
    return usage


def _above(task: str, worker: WorkerFacts) -> list[str]:
    rank = {name: worker.order.priority.get(name, 0) for name in worker.tasks}
    return sorted((name for name in rank if rank[name] > rank[task]), key=lambda name: -rank[name])


async def _wants(log: RunService, task: str, slots: SlotUsage) -> int:
    """Estimate how many more slots the task's due runs could take within their own limits."""
    if not (await log.engine.read(log.engine.store.due([task]))).now:
        return 0
    newest = await log.find(RunFilter(RunState.PENDING, task, limit=min(slots.workers, NEWEST)))
    now = log.engine.store.clock.wall()
    newest = [run for run in newest if run.row.due_at <= now]
    unblocked = [run for run in newest if not slots.key_is_full(run)]
    if newest and not unblocked:
        room = 0
    else:
        room = slots.workers if slots.limit is None else slots.limit - slots.running
    due = max(1, len(unblocked))  # The due run may be older, or parked.
    # A task that has every slot takes each again, even at its limit.
    return max(min(room, due), int(slots.running >= slots.workers))
