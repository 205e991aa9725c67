"""The facts by which a run remembers which run a key of ``once`` stands for, and which run undoes that."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from effectlog._base.model import MarkKind
from effectlog.codec import Codec
from effectlog.store.rows import MarkRow

_PREFIX = "effectlog:once:"
_FACT_KEY = re.compile(rf"{_PREFIX}((?:\\.|[^\\ ])*) (.*)", re.DOTALL)
_UNDO_PREFIX = "effectlog:undo-of:"


def fact_key(task: str, key: str) -> str:
    """Escape the blanks in the task's name, so that the first plain blank always begins the key."""
    name = task.replace("\\", "\\\\").replace(" ", "\\ ")
    return f"{_PREFIX}{name} {key}"


def fact_value(run_id: str, fingerprints: str) -> dict[str, str]:
    """Keep the run's fingerprints too, so that a replay detects other arguments even after a purge."""
    return {"run": run_id, "fingerprints": fingerprints}


def read_fact(mark: MarkRow, codec: Codec) -> tuple[str, str]:
    """Return the run's id and the fingerprints of its arguments."""
    value = codec.decode(mark.value or b"")
    return value["run"], value["fingerprints"]


def joined_runs(marks: Iterable[MarkRow], codec: Codec) -> set[str]:
    """Return the ids of the runs that a run has joined by ``once``."""
    facts = (mark for mark in marks if mark.kind is MarkKind.FACT and mark.key.startswith(_PREFIX))
    return {read_fact(mark, codec)[0] for mark in facts}


def joined_keys(marks: Iterable[MarkRow]) -> Iterator[tuple[str, str, float]]:
    """Yield the task and the run key of each joined run, and when it was joined."""
    for mark in marks:
        if mark.kind is MarkKind.FACT and (found := _FACT_KEY.fullmatch(mark.key)):
            yield re.sub(r"\\(.)", r"\1", found[1]), found[2], mark.at


def undo_fact_key(run_id: str) -> str:
    """Return the key of the fact whose value is the id of the run that undoes this joined run."""
    return _UNDO_PREFIX + run_id


def undone_runs(marks: Iterable[MarkRow], codec: Codec) -> dict[str, str]:
    """Map the id of each known undo to the joined run that it undoes."""
    facts = (mark for mark in marks if mark.kind is MarkKind.FACT and mark.key.startswith(_UNDO_PREFIX))
    return {codec.decode(mark.value or b""): mark.key.removeprefix(_UNDO_PREFIX) for mark in facts}
