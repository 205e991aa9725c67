"""Find the effects that a failed run's ``on_dead=`` handler and its descendants have made.

A retry resumes from the failed run's own journal, so it cannot see that a handler has refunded a charge.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import Struct

from effectlog.model import EffectState, RunState
from effectlog.printable import counted
from effectlog.runs.tree import below, is_on_dead_run
from effectlog.store.protocol import RunFilter

if TYPE_CHECKING:
    from collections.abc import Iterable

    from effectlog.runs.service import RunService
    from effectlog.store.rows import StoredSummary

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

    def __str__(self) -> str:
        named, more = self.effects[:_NAMED], len(self.effects) - _NAMED
        did = f"made effect {', '.join(map(repr, named))}" + (f" and {more:,} more" if more > 0 else "")
        did = f"has {did}" if self.effects else f"is {self.state}, and may yet act"
        return (
            f"run {self.run_id} of {self.task}, which on_dead= created for the failure of run "
            f"{self.failed}, {did}; a retry resumes from the journal of run {self.failed} and does not take "
            "that into account. If it fails again, on_dead= makes another run, which does it again unless "
            "it enqueues the work with a key"
        )


async def aftermath(log: RunService, run_id: str) -> list[Aftermath]:
    """Return the ``on_dead=`` runs of a run, except those that ended without making an effect."""
    made = await log.find(RunFilter(limit=_NEWEST, parent_id=run_id))
    found = [await _done_by(log, run_id, alarm) for alarm in made if is_on_dead_run(alarm)]
    return [one for one in found if one.effects or not one.state.ended]


async def _done_by(log: RunService, failed: str, alarm: StoredSummary) -> Aftermath:
    runs = [alarm, *(run for _, run in await below(log, alarm.row.id, _MADE))]
    ids = [run.row.id for run in runs if run.requests]
    stored = await log.engine.read(log.get_many(ids)) if ids else []
    done = [effect for run in stored for effect in run.effects if effect.state is not EffectState.FAILED]
    return Aftermath(
        failed, alarm.row.id, alarm.row.task, alarm.row.state, tuple(effect.key for effect in done)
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
