"""Caches the rows of the runs that this process is executing between SQLite transactions.

With the cache, recording an effect needs a write but no read. Each write transaction checks ``data_version``
and clears the cache if another connection has committed. A failed transaction also clears the cache.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from effectlog.model import RunState

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable

    from effectlog.store.rows import EffectRow, RunRow, StoredRun
    from effectlog.store.rules.working_set import RowsNeeded, WorkingSet


@dataclass(slots=True)
class _Live:
    run: RunRow
    effects: dict[str, EffectRow] = field(default_factory=dict)
    """All effects of the run. An effect that is missing here doesn't exist in the database either."""


class RunningRuns:
    """The writer connection's cache of running runs and their effects."""

    def __init__(self) -> None:
        self._runs: dict[str, _Live] = {}
        self._version: int | None = None

    def check(self, connection: sqlite3.Connection) -> None:
        """Clear the cache if another connection has committed. Call this inside the transaction."""
        (version,) = connection.execute("PRAGMA data_version").fetchone()
        if version != self._version:
            self._runs.clear()
            self._version = version

    def forget(self) -> None:
        """Clear the cache, which may contain changes that were never committed."""
        self._runs.clear()

    def fill(self, working_set: WorkingSet, wanted: RowsNeeded) -> None:
        """Add the cached rows to the working set, and remove them from ``wanted``."""
        known = [run_id for run_id in wanted.runs if run_id in self._runs]
        for run_id in known:
            working_set.runs[run_id] = self._runs[run_id].run
        wanted.runs.difference_update(known)
        for run_id, key in [wanted_id for wanted_id in wanted.effects if wanted_id[0] in self._runs]:
            effect = self._runs[run_id].effects.get(key)
            if effect is not None:
                working_set.effects[run_id, key] = effect
            wanted.effects.discard((run_id, key))
        for run_id in [run_id for run_id in wanted.unsettled_of if run_id in self._runs]:
            for key, effect in self._runs[run_id].effects.items():
                if effect.unsettled:
                    working_set.effects[run_id, key] = effect
            wanted.unsettled_of.discard(run_id)

    def claimed(self, runs: list[StoredRun]) -> None:
        """Cache newly claimed runs. The rows are copied, because the caller passes the originals on."""
        for run in runs:
            if run.damage is not None:
                continue
            effects = {effect.key: effect.copy() for effect in run.effects}
            self._runs[run.row.id] = _Live(run.row.copy(), effects)

    def written(self, working_set: WorkingSet) -> None:
        """Update the cache with the rows that a batch wrote."""
        for run_id, key in working_set.changed_effects:
            live = self._runs.get(run_id)
            if live is not None:
                live.effects[key] = working_set.effects[run_id, key]
        for run_id in working_set.changed_runs:
            if run_id in self._runs:
                self._runs[run_id].run = working_set.runs[run_id]
                if working_set.runs[run_id].state is not RunState.RUNNING:
                    del self._runs[run_id]

    def removed(self, run_ids: Iterable[str]) -> None:
        """Evict purged runs as a precaution, although a running run is never purged."""
        for run_id in run_ids:
            self._runs.pop(run_id, None)
