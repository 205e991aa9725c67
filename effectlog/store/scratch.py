"""Keeps more rows than fit in memory in a temporary file, to compare a store with a large input."""

from __future__ import annotations

import sqlite3
import weakref
from collections.abc import Iterator
from typing import Any


class Scratch:
    """Rows of ``width`` plain values, sorted by the first. SQLite deletes the file with this object."""

    def __init__(self, width: int) -> None:
        self._database = sqlite3.connect("", check_same_thread=False)  # Any thread may collect this object.
        weakref.finalize(self, self._database.close)
        self._database.execute(f"CREATE TABLE kept ({', '.join(f'c{place}' for place in range(width))})")
        self._insert = f"INSERT INTO kept VALUES ({', '.join('?' * width)})"  # noqa: S608 - only placeholders
        self._is_indexed = False

    def add(self, *row: Any) -> None:
        self._database.execute(self._insert, row)

    def __iter__(self) -> Iterator[Any]:
        return self._database.execute("SELECT * FROM kept ORDER BY c0")

    def find(self, first: Any) -> Iterator[Any]:
        """Return the rows that begin with this value, in the order in which they were added."""
        if not self._is_indexed:  # Building it once is much faster than updating it for each row.
            self._is_indexed = bool(self._database.execute("CREATE INDEX by_first ON kept (c0)"))
        return self._database.execute("SELECT * FROM kept WHERE c0 = ? ORDER BY rowid", [first])

    def firsts(self, most: int) -> list[Any]:
        """Return up to ``most`` distinct first values."""
        return [first for (first,) in self._database.execute("SELECT DISTINCT c0 FROM kept LIMIT ?", [most])]
