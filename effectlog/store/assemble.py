"""Assembles runs from their database rows, for claims and for reads.

An unreadable part of a run is skipped and noted in the run's ``damage``, so other runs are unaffected.
"""

from __future__ import annotations

from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Any, TypeVar

from effectlog.errors import StoreError
from effectlog.model import MarkKind, RunState
from effectlog.store.row_mapping import (
    OUTCOMES,
    STATES,
    attempt_from,
    effect_from,
    mark_from,
    readable,
    run_from,
    unsettled_from,
)
from effectlog.store.rows import StoredDoubt, StoredRun, StoredSummary

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from effectlog.store.rows import AttemptRow, RunRow

T = TypeVar("T")


def claimed_runs(
    runs: Iterable[RunRow],
    first: Iterable[AttemptRow],
    payloads: Iterable[Sequence[Any]],
    attempts: Iterable[Sequence[Any]],
    effects: Iterable[Sequence[Any]],
    marks: Iterable[Sequence[Any]],
) -> list[StoredRun]:
    """Assemble newly claimed runs from known run rows and first attempts, plus the rows just read."""
    args = {payload[0]: payload for payload in payloads}
    found = {run.id: _stored_run(run.copy(), args[run.id]) for run in runs}
    _add_history(found, attempts, effects, marks)
    for attempt in first:
        found[attempt.run_id].attempts.append(attempt)
    return list(found.values())


def whole_runs(
    run_ids: Iterable[str],
    rows: Iterable[Sequence[Any]],
    payloads: Iterable[Sequence[Any]],
    attempts: Iterable[Sequence[Any]],
    effects: Iterable[Sequence[Any]],
    marks: Iterable[Sequence[Any]],
) -> list[StoredRun]:
    """Assemble complete runs in ``run_ids`` order. Unreadable parts are skipped and noted as damage."""
    by_id = {row[0]: row for row in rows}
    found = {p[0]: _stored_from(by_id[p[0]], p) for p in payloads if p[0] in by_id}
    _add_history(found, attempts, effects, marks)
    return [found[run_id] for run_id in run_ids if run_id in found]


def summaries(
    run_ids: Iterable[str], rows: Iterable[Sequence[Any]], unsettled: Iterable[Sequence[Any]]
) -> list[StoredSummary]:
    """Assemble run summaries in ``run_ids`` order. Unreadable parts are skipped and noted as damage."""
    found = {row[0]: _summary_from(row) for row in rows}
    for row in unsettled:
        if row[0] in found:
            _keep(found[row[0]], found[row[0]].unsettled, unsettled_from, row)
    return [found[run_id] for run_id in run_ids if run_id in found]


def with_sizes(runs: list[StoredSummary], sizes: Mapping[str, int]) -> list[StoredSummary]:
    """Set each summary's ``size`` to the number of bytes in the complete run."""
    for run in runs:
        run.size = sizes[run.row.id]
    return runs


def waiting_for_others(runs: Iterable[StoredRun | StoredSummary]) -> list[str]:
    """Return the ids of runs that await other runs. Usually there are none, which saves a query."""
    return [run.row.id for run in runs if run.row.waiting and run.row.waiting.kind is MarkKind.RESULT]


def note_awaited(runs: Iterable[StoredRun | StoredSummary], waits: Iterable[Sequence[str]]) -> None:
    """Set each run's ``awaited`` from (run id, awaited run id) rows that are sorted by run id."""
    awaited = {run_id: tuple(row[1] for row in rows) for run_id, rows in groupby(waits, itemgetter(0))}
    for run in runs:
        run.awaited = awaited.get(run.row.id, ())


def _summary_from(row: Sequence[Any]) -> StoredSummary:
    created_at, idempotency_key, correlation_id, parent_id, worker, started_at, *counts, key_busy = row[-10:]
    run, damage = _row_and_damage(row[:-10])
    attempts, requests, completed = counts
    running = run.state is RunState.RUNNING
    return StoredSummary(
        run,
        created_at,
        idempotency_key,
        correlation_id,
        parent_id,
        worker=worker if running else None,
        running_since=started_at if running else None,
        attempts=attempts,
        requests=requests,
        completed=completed,
        key_busy=bool(key_busy),
        damage=damage,
    )


def stored_doubts(runs: Iterable[Sequence[Any]], effects: Iterable[Sequence[Any]]) -> list[StoredDoubt]:
    """Pair each effect with its run's row, keeping the effects' order and skipping unreadable rows."""
    found = {run.id: run for run in readable(run_from, runs)}
    return [
        StoredDoubt(found[effect.run_id], effect)
        for effect in readable(effect_from, effects)
        if effect.run_id in found
    ]


def with_marks(payloads: Iterable[Sequence[Any]]) -> list[str]:
    """Return the ids of runs that have marks. Most runs have none, so their marks aren't queried."""
    return [payload[0] for payload in payloads if payload[11]]


def _add_history(
    found: Mapping[str, StoredRun],
    attempts: Iterable[Sequence[Any]],
    effects: Iterable[Sequence[Any]],
    marks: Iterable[Sequence[Any]],
) -> None:
    for row in attempts:
        if row[0] in found:
            _keep(found[row[0]], found[row[0]].attempts, attempt_from, row)
    for row in effects:
        if row[0] in found:
            _keep(found[row[0]], found[row[0]].effects, effect_from, row)
    for row in marks:
        if row[0] in found:
            _keep(found[row[0]], found[row[0]].marks, mark_from, row)


def _keep(
    run: StoredRun | StoredSummary, kept: list[T], read: Callable[[Sequence[Any]], T], row: Sequence[Any]
) -> None:
    try:
        kept.append(read(row))
    except StoreError as error:
        run.damage = run.damage or str(error)


def _stored_from(row: Sequence[Any], payload: Sequence[Any]) -> StoredRun:
    run, damage = _row_and_damage(row)
    stored = _stored_run(run, payload)
    stored.damage = damage
    return stored


def _row_and_damage(row: Sequence[Any]) -> tuple[RunRow, str | None]:
    """Return a run's row for display, and a description of any unreadable part.

    An unknown state is shown as failed: the run needs an operator, so a listing must not omit it or raise.
    """
    try:
        run = run_from(row)
    except StoreError as error:
        state = row[2] if row[2] in STATES else RunState.FAILED
        return run_from((*row[:2], state, *row[3:17], None, *row[18:])), str(error)
    if row[5] is None or row[5] in OUTCOMES:
        return run, None
    return run, f"the row of run {row[0]} is damaged in the store: {row[5]!r} is not an attempt outcome"


def _stored_run(row: RunRow, payload: Sequence[Any]) -> StoredRun:
    return StoredRun(
        row=row,
        args=payload[1],
        created_at=payload[2],
        result=payload[3],
        scope=payload[4],
        idempotency_key=payload[5],
        correlation_id=payload[6],
        parent_id=payload[7],
        event=payload[8],
        depth=payload[9],
        trace=payload[10],
    )
