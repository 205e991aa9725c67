"""Data classes for the health data that ``doctor`` collects."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from effectlog.model import RunSummary


def _ends_of(task: str) -> Iterator[str]:
    while task:
        task = task.partition(".")[2]
        yield task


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

    @property
    def main_tasks(self) -> tuple[str, ...]:
        """The worker's task names for display, omitting ``srv.shop.sell`` if ``shop.sell`` is also listed.

        A task has both names if its module was imported from the module's own directory.
        """
        names = set(self.tasks)
        return tuple(task for task in self.tasks if names.isdisjoint(_ends_of(task)))


@dataclass(frozen=True, slots=True)
class PendingFacts:
    """The pending runs of one task.

    ``known``: a responsive worker can execute the task. ``executing``: a run of the task is running now.
    """

    task: str
    count: int
    due_at: datetime
    known: bool
    executing: bool
    waits: str = ""
    """The reason that the task's due runs have not started, or empty if they are about to start."""


@dataclass(frozen=True, slots=True)
class Health:
    """The report that ``doctor`` prints. ``problems`` lists the findings that an operator must act on."""

    store: dict[str, Any]
    clock: dict[str, Any]
    states: dict[str, int]
    pending: tuple[PendingFacts, ...]
    workers: tuple[WorkerFacts, ...]
    stuck: tuple[str, ...]
    """Ids of running runs that have lost their owner."""
    held: tuple[str, ...]
    oldest_doubt_at: datetime | None
    dead_letters: dict[str, int] = field(default_factory=dict)
    """The number of recent dead letters per task that have not been retried or purged."""
    dead_in_doubt: int = 0
    """The number of effects in doubt in recent dead letters. A retry may resend these effects."""
    doubts: int = 0
    """The number of effects in doubt that no attempt will resolve, because their run is held or has ended."""
    questions: int = 0
    """The number of open approval questions."""
    unreadable: tuple[RunSummary, ...] = ()
    """Pending runs that were released because no worker that claimed them could decode their stored data."""
    ring: tuple[str, ...] = ()
    """A cycle of runs: each run waits for the next, and the last waits for the first."""
    unserved_waits: dict[str, int] = field(default_factory=dict)
    """The number of waiting runs for each task that no responsive worker can execute."""
    unserved_schedules: tuple[str, ...] = ()
    """Scheduled tasks that no responsive worker declares."""
    paused: tuple[str, ...] = ()
    """Tasks whose schedule is paused."""
    schedules_ahead: tuple[str, ...] = ()
    """Tasks whose stored next tick is later than their schedule specifies."""
    aftermath: str | None = None
    """Describes the effects of ``on_dead=`` runs for recent dead letters. A retry ignores these effects."""
    problems: list[str] = field(default_factory=list)

    @property
    def alive(self) -> tuple[WorkerFacts, ...]:
        """The workers that are not known to be dead."""
        return tuple(worker for worker in self.workers if worker.alive)

    @property
    def working(self) -> tuple[WorkerFacts, ...]:
        """The live workers that are still sending heartbeats."""
        return tuple(worker for worker in self.alive if not worker.silent)
