"""Find a run's descendants, cancel them, and report what its handlers did."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Sequence

from msgspec import Struct

from effectlog._base.model import EffectState, RunState
from effectlog._base.printable import counted, listed
from effectlog._core.runs.service import RunService
from effectlog.errors import RunNotFound
from effectlog.store import commands as c
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import StoredSummary
from effectlog.store.rules.undo import handles_failure, is_child, is_handler

_PAGE = 500


async def below(log: RunService, run_id: str, most: float = math.inf) -> list[tuple[int, StoredSummary]]:
    """Return a run's descendants in depth-first order, each with its depth."""
    found: list[tuple[int, StoredSummary]] = []
    todo: list[tuple[int, StoredSummary]] = []
    parents, depth = {run_id}, 0
    while len(found) < most:
        if run_id in parents:
            children = await _children(log, run_id, most)
            parents |= await with_children(log, [child.row.id for child in children])
            todo += [(depth + 1, child) for child in children]
        if not todo:
            break
        depth, run = todo.pop()
        found.append((depth, run))
        run_id = run.row.id
    return found


async def with_children(log: RunService, run_ids: Sequence[str]) -> set[str]:
    """Return those of the runs that may have children, so that the others cost no query."""
    return await log.engine.read(log.engine.reads.with_children(run_ids)) if run_ids else set()


async def _children(log: RunService, run_id: str, most: float) -> list[StoredSummary]:
    """Return a run's direct children, newest first."""
    found: list[StoredSummary] = []
    while len(found) < most:
        before = found[-1].row.id if found else None
        found += (page := await log.find(RunFilter(limit=_PAGE, parent_id=run_id, before=before)))
        if len(page) < _PAGE:
            break
    return found


async def cancel_tree(log: RunService, run_id: str, *, force: bool) -> dict[str, c.RunMoved]:
    """Cancel a run and its descendants from the top down, and return each run's outcome.

    The search repeats until it finds no new runs, because a run may create children before it sees its
    cancellation. The operation is not atomic: after an error, the runs cancelled so far stay cancelled.
    Undos and the runs of ``on_dead=`` and ``on_held=`` are not cancelled, because they aren't the run's work.
    """
    moved = {run_id: await log.cancel(run_id, force=force)}
    while True:
        found = [run for _, run in await below(log, run_id) if not is_handler(run)]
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


# --- Effects of ``on_dead=`` handlers -----------------------------------------------------------------------
# A retry resumes from the failed run's own journal, so it cannot see that a handler has refunded a charge.

_NEWEST = 100
"""How many of a run's newest children to search for its handler; a failed run creates no later children."""
_MADE = 50
"""Maximum number of a handler's descendant runs to inspect."""
_NAMED = 3
"""Maximum number of effects named in the warning."""


class Aftermath(Struct, frozen=True):
    """An ``on_dead=`` run created for a failed run, with the keys of the effects that it made."""

    failed: str
    run_id: str
    task: str
    state: RunState
    effects: tuple[str, ...]

    @property
    def did(self) -> str:
        named = listed([repr(key) for key in self.effects], _NAMED)
        return f"has made effect {named}" if self.effects else f"is {self.state}, and may yet act"

    def __str__(self) -> str:
        return (
            f"run {self.run_id} of {self.task}, which on_dead= created for the failure of run "
            f"{self.failed}, {self.did}; a retry resumes from the journal of run {self.failed} and does not take "
            "that into account. If it fails again, on_dead= makes another run, which does it again unless "
            "it enqueues the work with a key"
        )


async def aftermath(log: RunService, run_id: str) -> list[Aftermath]:
    """Return the ``on_dead=`` runs of a run, except those that ended without making an effect."""
    made = await log.find(RunFilter(limit=_NEWEST, parent_id=run_id))
    handlers = [run for run in made if handles_failure(run) and not is_child(run_id, run.idempotency_key)]
    found = [await _done_by(log, run_id, handler) for handler in handlers]
    return [one for one in found if one.effects or not one.state.ended]


async def _done_by(log: RunService, failed: str, handler: StoredSummary) -> Aftermath:
    runs = [handler, *(run for _, run in await below(log, handler.row.id, _MADE))]
    ids = [run.row.id for run in runs if run.requests]
    stored = await log.engine.read(log.engine.reads.get_many(ids)) if ids else []
    done = [effect for run in stored for effect in run.effects if effect.state is not EffectState.FAILED]
    return Aftermath(
        failed, handler.row.id, handler.row.task, handler.row.state, tuple(effect.key for effect in done)
    )


async def aftermath_of(log: RunService, run_ids: Iterable[str], *, done: bool = False) -> str | None:
    """Describe what the ``on_dead=`` handlers of these runs did or may still do; return None if nothing.

    ``done=True`` omits handlers without effects, which would otherwise warn on every immediate retry.
    """
    return _describe([one for run_id in run_ids for one in await aftermath(log, run_id)], done=done)


async def aftermath_among(
    log: RunService, query: RunFilter, *, limit: int | None = None, done: bool = False
) -> str | None:
    """Like ``aftermath_of``, for the runs that match a filter."""
    found: list[Aftermath] = []

    async def look(run_id: str) -> None:
        found.extend(await aftermath(log, run_id))

    await log.each(query, look, limit=limit)
    return _describe(found, done=done)


def _describe(found: list[Aftermath], *, done: bool) -> str | None:
    found = [one for one in found if one.effects or not done]
    others = len({one.failed for one in found}) - 1
    if others < 0:
        return None
    return f"{found[0]}. The same applies to {counted(others, 'other run')}" if others else str(found[0])
