"""Load the records for ``list_runs`` lazily, because they may not all fit in memory.

Small runs are loaded with the list. Large runs are loaded in batches when a value is first accessed, and only
the last batch is cached. Values are decoded on first use, because most programs use only a few.
"""

from __future__ import annotations

from dataclasses import fields
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from effectlog.model import RunRecord, RunSummary
from effectlog.runs.records import run_record, run_summary
from effectlog.runs.send import not_found
from effectlog.store.rows import StoredRun, StoredSummary

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from effectlog.runs.service import RunService
    from effectlog.store.protocol import RunFilter

    Whole = Callable[[], RunRecord]

PORTION = 16 * 2**20
"""Maximum size in bytes of a lazily loaded batch of runs. A larger run is loaded on its own."""


class ListedRun(RunRecord):
    """A run record that loads its non-summary fields from ``_whole()`` on access."""

    __slots__ = ("_whole",)
    _whole: Whole

    def __getattr__(self, name: str) -> Any:
        if name in RunRecord.__slots__:
            return getattr(self._whole(), name)
        return object.__getattribute__(self, name)  # Raises the standard AttributeError.

    def __eq__(self, other: object) -> bool:
        """Compare listed runs by summary, so that polling for new runs doesn't load their values."""
        if not isinstance(other, RunSummary):
            return NotImplemented
        compared = fields(RunRecord if type(other) is RunRecord else RunSummary)
        return all(getattr(self, field.name) == getattr(other, field.name) for field in compared)

    __hash__ = RunRecord.__hash__

    def __repr__(self) -> str:
        """Omit values, because lists get logged. ``pprint`` would bypass a generated ``__repr__``."""
        return RunSummary.__repr__(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return RunRecord, tuple(getattr(self, field.name) for field in fields(RunRecord))


async def listed_runs(service: RunService, query: RunFilter) -> list[RunRecord]:
    found = await service.find_whole(query, PORTION)
    read = [run for run in found if isinstance(run, StoredRun)]
    whole = _decoders(service, read, await service.gone(run.row for run in read))
    later = _Portions(service, (run for run in found if isinstance(run, StoredSummary)))
    return [_listed(run, whole.get(run.row.id) or partial(later.record, run.row.id)) for run in found]


def _listed(run: StoredRun | StoredSummary, whole: Whole) -> ListedRun:
    summary, listed = run_summary(run), ListedRun.__new__(ListedRun)
    for field in fields(summary):
        object.__setattr__(listed, field.name, getattr(summary, field.name))
    object.__setattr__(listed, "_whole", whole)
    return listed


def _decoders(service: RunService, runs: Iterable[StoredRun], gone: frozenset[str]) -> dict[str, Whole]:
    """Map each run id to a function that decodes the run's record once and caches it."""
    now = service.engine.store.clock.wall()
    return {
        run.row.id: cache(partial(run_record, run, service.codec, owner_gone=run.row.id in gone, now=now))
        for run in runs
    }


class _Portions:
    """Loads a list's large runs in batches, blocking the thread that accesses their values."""

    def __init__(self, service: RunService, runs: Iterable[StoredSummary]) -> None:
        self._service = service
        self._portion_of: dict[str, list[str]] = {}
        self._kept: dict[str, Whole] = {}
        portion, size = list[str](), 0.0
        for run in runs:
            if size + run.size > PORTION:
                portion, size = [], 0.0
            portion.append(run.row.id)
            size += run.size
            self._portion_of[run.row.id] = portion

    def record(self, run_id: str) -> RunRecord:
        """Return the run as of when its batch was loaded. Raises RunNotFound if it was already purged."""
        kept = self._kept
        if run_id not in kept:
            kept = self._kept = {}  # Free the old batch before loading the next.
            # The engine reads on its own thread, so blocking the caller's event loop here can't deadlock.
            runs, gone = self._service.engine.call(self._read(self._portion_of[run_id])).result()
            kept = self._kept = _decoders(self._service, runs, gone)
        if run_id not in kept:
            raise not_found(run_id)
        return kept[run_id]()

    async def _read(self, run_ids: list[str]) -> tuple[list[StoredRun], frozenset[str]]:
        runs = await self._service.get_many(run_ids)
        return runs, await self._service.gone(run.row for run in runs)
