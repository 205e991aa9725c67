"""Finds the lines in which ordered runs wait, for ``doctor`` and the web page."""

from __future__ import annotations

from typing import NamedTuple

from effectlog._base.model import RunState
from effectlog._base.printable import counted
from effectlog._core.runs.service import RunService
from effectlog._tools.operator.run_notes import notes_about

MOST_LINES = 100
"""How many lines are examined, beginning with the one that has the oldest run."""


class Line(NamedTuple):
    """Runs that wait for their turn. ``held`` is the run that a person must decide first, if there is one."""

    front: str
    behind: str
    """Says how many runs wait, up to where the front's name follows."""
    why: str
    """Says what the front does, after "which"."""
    held: str | None


async def lines_of(log: RunService) -> list[Line]:
    """Return the oldest lines, with those first that need a person."""
    lengths = await log.engine.read(log.engine.reads.oldest_lines(MOST_LINES))
    if not lengths:
        return []
    fronts = await log.summaries(lengths)
    notes, lines = await notes_about(log, [*fronts.values()]), []
    for run_id, front in fronts.items():
        count = lengths[run_id]
        behind = (
            f"{counted(count, 'run')} of {front.row.task} {'waits' if count == 1 else 'wait'} in line behind"
        )
        is_held = front.row.state is RunState.HELD
        held = run_id if is_held else min(notes.held.keys() & front.awaited, default=None)
        lines.append(Line(run_id, behind, notes.at_front(front), held))
    return sorted(lines, key=lambda line: line.held is None)
