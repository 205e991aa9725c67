"""Wakes runs whose awaited runs have ended, and breaks cycles of waiting runs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.errors import StoreError
from effectlog.store import commands as c
from effectlog.store.rings import ring_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from effectlog.engine.engine import Engine


async def wake_parents(engine: Engine, run_ids: Sequence[str]) -> bool:
    """Resume each of these runs whose wait has ended. Return True if any run was resumed.

    A run is skipped if another worker is checking or changing it. Its wait stays flagged for the next check.
    """
    if not run_ids:
        return False
    try:
        outcomes = await engine.read(engine.commit_beside(*map(c.Wake, run_ids)))
    except StoreError as error:
        if not error.transient:
            raise
        return False
    return any(isinstance(outcome, c.RunMoved) and outcome.changed for outcome in outcomes)


async def break_ring(engine: Engine, run_id: str, awaited: Sequence[str]) -> None:
    """If this newly parked run is in a wait cycle, wake one run in the cycle so that its wait is refused.

    Two runs that park simultaneously can't detect the cycle beforehand. The last worker to check sees both
    waits, and all workers choose the same run to wake.
    """
    ring = await engine.read(ring_of(engine.store, run_id, awaited))
    if ring:
        await engine.commit(c.Wake(max(run_id, *ring), in_ring=True))
