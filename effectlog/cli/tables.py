"""Formats tables to fit the width of the terminal."""

from __future__ import annotations

import shutil
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from effectlog.printable import one_line, shortened

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


_GAP = "  "
_NARROWEST = 12
_WIDEST = 60
"""Maximum width to which cells are padded when the output is not a terminal."""
_ID_END = 8


def width() -> int:
    """Return the terminal's width (at least 60), or 100 if the output is not a terminal."""
    return max(60, shutil.get_terminal_size((100, 24)).columns) if is_terminal() else 100


def is_terminal() -> bool:
    return sys.stdout.isatty()


def short_id(run_id: str) -> str:
    """In a terminal, shorten a run id to its suffix, which differs even between runs created together."""
    return run_id[-_ID_END:] if is_terminal() else run_id


@dataclass(frozen=True, slots=True)
class Column:
    """A table column. Flexible columns are truncated if the table is too wide."""

    title: str
    flexible: bool = False
    right: bool = False


def table(columns: Sequence[Column], rows: Iterable[Sequence[Any]], *, indent: str = "") -> str:
    """Format rows under column titles. In a terminal only, truncate flexible columns to fit its width."""
    cells = [[one_line("" if cell is None else cell) for cell in row] for row in rows]
    widths = [max([len(column.title), *(len(row[i]) for row in cells)]) for i, column in enumerate(columns)]
    cut = is_terminal()
    if cut:
        _fit(columns, widths, width() - len(indent))
    else:
        widths = [min(wide, _WIDEST) for wide in widths]
    lines = [[column.title for column in columns], *cells]
    return "\n".join(indent + _line(columns, widths, line, cut=cut) for line in lines)


def _fit(columns: Sequence[Column], widths: list[int], room: int) -> None:
    """Narrow the widest flexible column, one character at a time, until the table fits."""
    flexible = [i for i, column in enumerate(columns) if column.flexible]
    for i in flexible:
        widths[i] = min(widths[i], room)  # Avoids millions of iterations below for a huge value.
    while sum(widths) + len(_GAP) * (len(widths) - 1) > room:
        widest = max(flexible, key=lambda i: widths[i], default=None)
        if widest is None or widths[widest] <= _NARROWEST:
            return
        widths[widest] -= 1


def _line(columns: Sequence[Column], widths: Sequence[int], cells: Sequence[str], *, cut: bool) -> str:
    parts = [
        f"{shortened(cell, wide) if cut else cell:{'>' if column.right else '<'}{wide}}"
        for column, wide, cell in zip(columns, widths, cells, strict=True)
    ]
    return _GAP.join(parts).rstrip()
