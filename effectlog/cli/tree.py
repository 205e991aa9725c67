"""Formats a run and its descendants as an indented list for ``show --tree``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.cli.tables import Column, short_id, table
from effectlog.cli.watch import View
from effectlog.doctor.notes import notes_about
from effectlog.runs.json_output import dumps
from effectlog.runs.records import run_summary
from effectlog.runs.tree import below

if TYPE_CHECKING:
    from effectlog.runs.service import RunService

_COLUMNS = (Column("RUN"), Column("STATE"), Column("TASK", flexible=True), Column("NOTE", flexible=True))


async def view_tree(service: RunService, run_id: str, *, as_json: bool) -> View:
    """Return a view of the run and its descendants, each below its parent. Raises RunNotFound.

    The JSON output is a flat list, in which ``parent_id`` links each run to its parent.
    """
    found = [(0, await service.summary(run_id)), *await below(service, run_id)]
    over = all(run.row.state.ended for _, run in found)
    if as_json:
        text = dumps([run_summary(run) for _, run in found])
        return View(text, text, over=over)
    notes = await notes_about(service, [run for _, run in found], short_id)
    rows = [
        ("· " * depth + short_id(run.row.id), run.row.state, run.row.task, notes.about(run))
        for depth, run in found
    ]
    return View(table(_COLUMNS, rows), (found, notes), over=over)
