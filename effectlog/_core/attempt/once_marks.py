"""The facts by which a run remembers which run a key of ``once`` stands for, and which run undoes that."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from effectlog.codec import Codec
from effectlog.store import mark_forms as forms
from effectlog.store.rows import MarkRow

_TASK_AND_KEY = re.compile(r"((?:\\.|[^\\ ])*) (.*)", re.DOTALL)


def spellings(key: str) -> list[str]:
    """Return the run key's value. For a ``(str, Enum)``, add its name, which stored facts may have."""
    return list(dict.fromkeys([str.__str__(key), f"{key}"]))


def fact_key(task: str, key: str) -> str:
    """Escape the blanks in the task's name, so that the first plain blank always begins the key."""
    name = task.replace("\\", "\\\\").replace(" ", "\\ ")
    return forms.ONCE.key(f"{name} {key}")


def fact_value(run_id: str, fingerprints: str) -> dict[str, str]:
    """Keep the run's fingerprints too, so that a replay detects other arguments even after a purge."""
    return {"run": run_id, "fingerprints": fingerprints}


def read_fact(mark: MarkRow, codec: Codec) -> tuple[str, str]:
    """Return the run's id and the fingerprints of its arguments."""
    value = codec.decode(mark.value or b"")
    return value["run"], value["fingerprints"]


def joined_runs(marks: Iterable[MarkRow], codec: Codec) -> set[str]:
    """Return the ids of the runs that a run has joined by ``once``."""
    return {read_fact(mark, codec)[0] for _, mark in forms.ONCE.find(marks)}


def joined_keys(marks: Iterable[MarkRow]) -> Iterator[tuple[str, str, float]]:
    """Yield the task and the run key of each joined run, and when it was joined."""
    for (task_and_key,), mark in forms.ONCE.find(marks):
        if found := _TASK_AND_KEY.fullmatch(task_and_key):
            yield re.sub(r"\\(.)", r"\1", found[1]), found[2], mark.at


def undone_runs(marks: Iterable[MarkRow], codec: Codec) -> dict[str, str]:
    """Map the id of each known undo to the joined run that it undoes."""
    return {codec.decode(mark.value or b""): run_id for (run_id,), mark in forms.UNDO_OF.find(marks)}
