"""Lists the workers registered in a store and determines which are alive."""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.clock import utc
from effectlog.doctor.facts import WorkerFacts
from effectlog.worker.maintenance import SILENT_AFTER

if TYPE_CHECKING:
    from collections.abc import Container, Iterable

    from effectlog.runs.service import RunService
    from effectlog.store.protocol import WorkerRow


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
        _facts(
            row,
            alive=row.owner not in dead,
            silent=row.owner in late or row.beat_at < oldest,
            cut_off=row.owner in cut_off,
        )
        for row in rows
    )


def known_tasks(workers: Iterable[WorkerFacts]) -> frozenset[str]:
    """Return the tasks that at least one live worker can execute."""
    return frozenset(task for worker in workers if worker.alive for task in worker.tasks)


def _facts(row: WorkerRow, *, alive: bool, **more: bool) -> WorkerFacts:
    claimed = None if row.claimed_at is None else utc(row.claimed_at)
    return WorkerFacts(
        row.worker,
        row.host,
        row.pid,
        row.concurrency,
        alive,
        utc(row.beat_at),
        claimed,
        row.tasks,
        limits=row.limits,
        **more,
    )
