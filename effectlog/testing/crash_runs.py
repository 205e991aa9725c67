"""Finds and names the runs that a crash matrix follows: its own, those joined by ``once``, and their undos.

Run ids differ between rounds, so a run is named by its task and its run key. The name of the run
under test is empty.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from effectlog._base.model import RunRecord, RunSummary
from effectlog._core.attempt.once_marks import joined_runs
from effectlog._core.runs.service import RunService
from effectlog._core.runs.undo import undo_of
from effectlog.store.rows import StoredRun, StoredSummary
from effectlog.store.rules.undo import begun_mark, is_child

MAIN = ""
UNDO = "the undo"
"""The name of the run that undoes the run under test."""


def undo_name(name: str) -> str:
    return f"{UNDO} of {name}" if name else UNDO


def is_undo(run: StoredRun | StoredSummary | RunSummary) -> bool:
    return is_child(run.parent_id, run.idempotency_key)


def name_of(run: StoredRun, known: Mapping[str, str]) -> str:
    """Name a run. ``known`` maps run ids to names, because an undo is named after the run that it undoes."""
    if run.parent_id is None:
        return MAIN
    if is_undo(run):
        return undo_name(known.get(run.parent_id, run.parent_id))
    return without_ids(f"{run.row.task} {run.idempotency_key!r}", known)


def without_ids(text: str, run_ids: Iterable[str]) -> str:
    """Replace these run ids in a key, such as the key under which an agent's tool runs by ``once``."""
    for run_id in run_ids:
        text = text.replace(run_id, "RUN")
    return text


def label(name: str, key: str) -> str:
    """Add the run's name to an effect's key, which counts only within its run."""
    return f"{key} in {name}" if name else key


async def followed(log: RunService, run_id: str) -> dict[str, RunRecord]:
    """Return the run and the runs that it leads to, by name. Each comes after a run that leads to it."""
    names: dict[str, str] = {}
    records: dict[str, RunRecord] = {}
    todo = [await log.stored(run_id)]
    while todo:
        run = todo.pop(0)
        if run.row.id in names:
            continue
        name = names[run.row.id] = name_of(run, names)
        records[name] = await log.record_of(run)
        joined = [await log.stored(one) for one in joined_runs(run.marks, log.codec)]
        todo += sorted(joined, key=lambda one: name_of(one, names))
        if begun_mark(run.marks) is not None and (undo := await undo_of(log, run.row.id)) is not None:
            todo.append(await log.stored(undo.row.id))
    return records
