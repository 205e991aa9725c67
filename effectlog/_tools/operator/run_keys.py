"""Adds run keys to lines that name runs, because people know a run by its order and not by its id."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import batched

from effectlog._base.model import RUN_ID
from effectlog._base.printable import one_line
from effectlog._core.runs.service import RunService
from effectlog._tools.operator.words import run_key
from effectlog.errors import StoreError


async def keys_of(log: RunService, run_ids: Iterable[str]) -> dict[str, str | None]:
    """Return the key of each stored run. It raises nothing, because its caller may have acted already."""
    found: dict[str, str | None] = {}
    with suppress(StoreError):
        for some in batched(set(run_ids), 500, strict=False):
            runs = await log.engine.read(log.engine.reads.outlines(some))
            found |= {run.id: run.idempotency_key for run in runs}
    return found


async def keyed(log: RunService, *lines: str) -> list[str]:
    """Return the lines, each with the keys of the stored runs whose whole ids it has."""
    keys = await keys_of(log, (one[0] for line in lines for one in RUN_ID.finditer(line)))
    return [with_keys(line, keys) for line in lines]


def with_keys(line: str, keys: Mapping[str, str | None]) -> str:
    """Put the keys at the line's end, so that its commands can still be pasted."""
    named = dict.fromkeys(one[0] for one in RUN_ID.finditer(line) if one[0] in keys)
    # The key of an undo only repeats the id of its run.
    own = {one: key for one in named if (key := keys[one]) and not any(other in key for other in named)}
    found = [one_line(run_key(key)) + f" of {one[-8:]}" * (len(named) > 1) for one, key in own.items()]
    return f"{line} (run key {', '.join(found)})" if found else line
