"""Find a run's ancestors and descendants, and cancel a tree of runs."""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING

from effectlog.errors import RunNotFound
from effectlog.model import RunState
from effectlog.store import commands as c
from effectlog.store.protocol import RunFilter

if TYPE_CHECKING:
    from effectlog.runs.service import RunService
    from effectlog.store.rows import StoredSummary

_PAGE = 500


async def above(log: RunService, run: StoredSummary, most: int) -> list[StoredSummary]:
    """Return up to ``most`` of a run's nearest ancestors that are still stored, oldest first."""
    found: list[StoredSummary] = []
    while run.parent_id is not None and len(found) < most:
        try:
            run = await log.summary(run.parent_id)
        except RunNotFound:  # The parent was purged.
            break
        found.insert(0, run)
    return found


async def below(log: RunService, run_id: str, most: float = math.inf) -> list[tuple[int, StoredSummary]]:
    """Return a run's descendants in depth-first order, each with its depth."""
    found: list[tuple[int, StoredSummary]] = []
    todo = [(1, child) for child in await _made_by(log, run_id, most)]
    while todo and len(found) < most:
        depth, run = todo.pop()
        found.append((depth, run))
        todo += [(depth + 1, child) for child in await _made_by(log, run.row.id, most)]
    return found


async def _made_by(log: RunService, run_id: str, most: float) -> list[StoredSummary]:
    """Return a run's direct children, newest first."""
    found: list[StoredSummary] = []
    page = await log.find(RunFilter(limit=_PAGE, parent_id=run_id))
    while page and len(found) < most:
        found += page
        before = page[-1].row.id
        page = (
            await log.find(RunFilter(limit=_PAGE, parent_id=run_id, before=before))
            if len(page) == _PAGE
            else []
        )
    return found


async def cancel_tree(log: RunService, run_id: str, *, force: bool) -> dict[str, c.RunMoved]:
    """Cancel a run and its descendants from the top down, and return each run's outcome.

    The search repeats until it finds no new runs, because a run may create children before it sees its
    cancellation. The operation is not atomic: after an error, the runs cancelled so far stay cancelled.
    ``on_dead=`` runs are not cancelled, because they report failures.
    """
    moved = {run_id: await log.cancel(run_id, force=force)}
    while True:
        found = [run for _, run in await below(log, run_id) if not is_on_dead_run(run)]
        new = [run.row.id for run in found if run.row.id not in moved]
        if not new:
            return moved
        for at in range(0, len(new), _PAGE):
            some = new[at : at + _PAGE]
            ended = await asyncio.gather(*(_cancelled(log, one, force=force) for one in some))
            moved |= zip(some, ended, strict=True)


async def _cancelled(log: RunService, run_id: str, *, force: bool) -> c.RunMoved:
    try:
        return await log.cancel(run_id, force=force)
    except RunNotFound:  # The run was purged after the search.
        return c.RunMoved(RunState.SUCCEEDED, changed=False)


def is_on_dead_run(run: StoredSummary) -> bool:
    """Whether ``on_dead=`` created this run to handle its parent's failure."""
    return (run.idempotency_key or "").startswith(f"dead:{run.parent_id}:")
