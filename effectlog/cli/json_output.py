"""Formats what commands print with ``--json``."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Any

from effectlog._core.runs.records import jsonable


def dumps(value: Any) -> str:
    """Return the value as indented ASCII JSON, with control characters escaped."""
    return json.dumps(jsonable(value), indent=2).replace("\x7f", "\\u007f")


def dumps_each(values: Iterable[Any]) -> Iterator[str]:
    """Yield the output of ``dumps(list(values))`` incrementally, one value at a time."""
    before = "[\n"
    for value in values:
        yield before + "  " + dumps(value).replace("\n", "\n  ")
        before = ",\n"
    yield "[]" if before == "[\n" else "\n]"
