"""Adds run keys to lines that name runs, because people know a run by its order and not by its id."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

from effectlog._base.model import RUN_ID, MarkKind
from effectlog._base.printable import one_line
from effectlog._core.runs.service import RunService
from effectlog._tools.operator.words import run_key
from effectlog.errors import StoreError


async def run_keys(service: RunService, run_ids: Iterable[str]) -> dict[str, str]:
    """Return the run key of each of these runs that is stored and has one."""
    no_marks = {(run_id, MarkKind.FACT, "") for run_id in run_ids}  # This read skips the runs' histories.
    found = await service.engine.read(service.engine.reads.get_with_marks(no_marks)) if no_marks else []
    return {run.row.id: run.idempotency_key for run in found if run.idempotency_key}


async def keyed(log: RunService, *lines: str) -> list[str]:
    """Return the lines, each with the keys of the stored runs whose whole ids it has."""
    keys = {}
    with suppress(StoreError):  # The lines may report what is done already, so they must be printed.
        keys = await run_keys(log, (one[0] for line in lines for one in RUN_ID.finditer(line)))
    return [with_keys(line, keys) for line in lines]


def with_keys(line: str, keys: Mapping[str, str | None]) -> str:
    """Put the keys at the line's end, so that its commands can still be pasted."""
    named = dict.fromkeys(one[0] for one in RUN_ID.finditer(line))
    # The key of an undo only repeats the id of its run.
    own = {one: key for one in named if (key := keys.get(one)) and not any(other in key for other in named)}
    found = [one_line(run_key(key)) + f" of {one[-8:]}" * (len(named) > 1) for one, key in own.items()]
    return f"{line} (run key {', '.join(found)})" if found else line
