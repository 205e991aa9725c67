"""Writes many rows with few SQL statements.

``sqlite3`` releases the GIL at every statement step and then competes for it with threads that run user code.
A hundred single-row statements therefore cost far more than one statement with a hundred rows.
"""

from __future__ import annotations

import re
from functools import cache
from itertools import chain
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Sequence

_CHUNKS = (64, 32, 16, 8, 4, 2, 1)
"""Row counts per statement. There are few sizes, so that the prepared statements stay cached."""
_ROW = re.compile(r"VALUES (\((?:\?|, |[^()?])*\))")


def write_rows(connection: sqlite3.Connection, statement: str, rows: Sequence[tuple[Any, ...]]) -> None:
    """Execute the statement for all rows, repeating its ``VALUES (…)`` tuple to write them in chunks."""
    at = 0
    for size in _CHUNKS:
        while len(rows) - at >= size:
            connection.execute(_for_rows(statement, size), tuple(chain.from_iterable(rows[at : at + size])))
            at += size


@cache
def _for_rows(statement: str, rows: int) -> str:
    return _ROW.sub(lambda row: "VALUES " + ", ".join([row[1]] * rows), statement, count=1)
