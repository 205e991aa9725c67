"""Reports whether a run has anything to undo, and how far its undo is."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any, NamedTuple

from effectlog._base.model import RunState
from effectlog._base.stored_phrases import WITHOUT_OUTCOME
from effectlog._core.runs.service import RunService
from effectlog._core.runs.undo import quoted_list, refuse_undo, state_in_words, undo_of
from effectlog.errors import DecodingError
from effectlog.store.rows import EffectRow, RunRow, StoredRun, StoredSummary
from effectlog.store.rules.late_outcomes import is_late_outcome
from effectlog.store.rules.undo import PREFIX, applied_after_all, arguments_id, begun_mark, happened
from effectlog.store.working_set import mark_id


async def check_undoable(log: RunService, run_id: str) -> None:
    """Refuse a run that has no effect with an undo, which would only lose its chance of a retry."""
    if not _with_undo(await log.stored(run_id)):
        refuse_undo(run_id, "none of its effects was made with undo=; name the run to undo it all the same")


class Progress(NamedTuple):
    """An undo's state in words, and the id of its run unless that was purged."""

    text: str
    run_id: str | None


async def undos_of(log: RunService, runs: Iterable[RunRow]) -> dict[str, StoredSummary]:
    ended = [run for run in runs if run.state in (RunState.FAILED, RunState.CANCELLED)]
    tasks = await log.engine.read(log.engine.reads.task_names()) if ended else ()
    ids = [run.id for run in ended if PREFIX + run.task in tasks]
    found = await asyncio.gather(*(undo_of(log, run_id) for run_id in ids))
    return {run_id: undo for run_id, undo in zip(ids, found, strict=True) if undo is not None}


async def progress_of(log: RunService, run: StoredRun) -> Progress | None:
    """Describe how far the run's undo is. Return None if none has begun."""
    begun = begun_mark(run.marks)
    if begun is None:
        return None
    child = await undo_of(log, run.row.id)
    if child is None:
        return Progress(f"undo begun by {begun.by}; its run has been purged", None)
    if child.row.state is RunState.SUCCEEDED:
        return Progress(_outcome(log, run, await log.stored(child.row.id)), child.row.id)
    return Progress(state_in_words(child.row.state), child.row.id)


def _outcome(log: RunService, run: StoredRun, child: StoredRun) -> str:
    try:
        result: dict[str, Any] = log.codec.decode(child.result or b"")
    except DecodingError:  # The workers use another codec.
        return "undone"
    effects, seen = _with_undo(run), {*result["undone"], *result["failed"]}
    # Only a late report can have escaped the undo. Other effects are missing only if the lists are cut off.
    late = [one.key for one in effects if one.key not in seen and happened(one) and _is_late(one)]
    if late:
        return f"undo needs a person: effect {quoted_list(late)} was reported as applied after the undo had ended"
    unknown = [one.key for one in effects if not happened(one) and WITHOUT_OUTCOME in (one.evidence or "")]
    stay = {
        "but its undo failed for": result["failed"],
        "a request before the final error may have applied": unknown,
        "no undo for": result["kept"],
        "left run": result["runs"],
    }
    return "; ".join(["undone", *(f"{what} {quoted_list(names)}" for what, names in stay.items() if names)])


def _with_undo(run: StoredRun) -> list[EffectRow]:
    marks = set(map(mark_id, run.marks))
    return [effect for effect in run.effects if arguments_id(run.row.id, effect.key) in marks]


def _is_late(effect: EffectRow) -> bool:
    return applied_after_all(effect) or is_late_outcome(effect.resolved_by or "")
