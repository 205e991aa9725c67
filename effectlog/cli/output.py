"""Everything that commands write to the terminal: text, failures, confirmations and tables."""

from __future__ import annotations

import os
import shutil
import stat
import sys
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import compress
from typing import IO, Any

import click

from effectlog._base.printable import one_line, printable
from effectlog._tools.operator.formats import shortened


def echo(text: str, *, err: bool = False, file: IO[Any] | None = None, nl: bool = True) -> None:
    """Write the escaped text, followed by a newline unless ``nl`` is false."""
    with progress_hidden():
        click.echo(printable(text), err=err, file=file, nl=nl)


def discard_output() -> None:
    """Point standard output at the null device, so that Python's flush at exit can't fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def stderr_is_stdout() -> bool:
    """Whether standard output and standard error go to the same terminal or file."""
    try:
        return os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    except OSError, ValueError:  # A stream is closed, or was replaced by an object that is not a file.
        return False


def is_piped() -> bool:
    """Whether another program reads standard output, and so may be writing to the same terminal."""
    try:
        return stat.S_ISFIFO(os.fstat(sys.stdout.fileno()).st_mode)
    except AttributeError, OSError, ValueError:
        return False


def stderr_is_terminal() -> bool:
    return sys.stderr is not None and sys.stderr.isatty()


class _ProgressLine:
    """The terminal's last line. The cursor rests at its start, so that a typed ``^C`` is wiped with it."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self._text = ""

    def show(self, text: str) -> None:
        with self.lock, suppress(OSError):  # A terminal that has gone must not stop the work.
            if text != self._text:
                # A line that has wrapped can't be wiped. Some terminals report no width.
                room = (os.get_terminal_size(sys.stderr.fileno()).columns or 80) - 1
                padded, self._text = text.ljust(len(self._text)), text
                click.echo(f"\r{printable(padded)[:room]}\r", nl=False, err=True)


progress_line = _ProgressLine()


@contextmanager
def progress_hidden() -> Iterator[None]:
    """Keep the progress line off the screen while something else is printed or asked."""
    with progress_line.lock:
        progress_line.show("")
        yield


def redraw(text: str) -> None:
    """Replace the screen's contents with the text. Lines that don't fit are omitted and counted."""
    columns, height = shutil.get_terminal_size()
    lines = printable(text).splitlines()
    room, fits = height - 2, 0
    for line in lines:
        room -= max(1, -(-len(line) // columns))
        fits += room >= 0
    if fits < len(lines):
        lines[fits:] = [f"… {len(lines) - fits} more lines"]
    click.echo("\x1b[H" + "".join(f"{line}\x1b[K\n" for line in lines) + "\x1b[J", nl=False)


class Failure(click.ClickException):
    """A command failure, reported as one line on standard error with exit status 1."""

    def show(self, file: IO[Any] | None = None) -> None:
        echo(f"effectlog: {one_line(self.message)}", file=file, err=file is None)


def confirm(warning: str, question: str) -> None:
    """Print the warning. In a terminal, ask for confirmation and raise click.Abort if the user declines."""
    echo(f"effectlog: {one_line(warning)}", err=True)
    if sys.stdin.isatty() and stderr_is_terminal():
        with progress_hidden():
            click.confirm(question, abort=True, err=True)


# --- Tables -------------------------------------------------------------------------------------------------

_GAP = "  "
_NARROWEST = 11
_READABLE = 24
"""Optional columns are left out before another column is cut to less than this."""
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
    keeps_end: bool = False
    """Whether a cell is truncated in the middle, because values often differ only at their end."""
    optional: bool = False
    """Whether the column is left out if truncating doesn't make the table fit."""


def table(columns: Sequence[Column], rows: Iterable[Sequence[Any]], *, indent: str = "") -> str:
    """Format rows under column titles. In a terminal only, truncate flexible columns to fit its width."""
    cells = [[one_line("" if cell is None else cell) for cell in row] for row in rows]
    widths = [max([len(column.title), *(len(row[i]) for row in cells)]) for i, column in enumerate(columns)]
    cut = is_terminal()
    kept = [not column.optional for column in columns]
    if not cut:
        widths = [min(wide, _WIDEST) for wide in widths]
    elif not _fit(columns, widths, width() - len(indent)) and not all(kept):
        return table([*compress(columns, kept)], ([*compress(row, kept)] for row in cells), indent=indent)
    lines = [[column.title for column in columns], *cells]
    return "\n".join(indent + _line(columns, widths, line, cut=cut) for line in lines)


def _fit(columns: Sequence[Column], widths: list[int], room: int) -> bool:
    """Narrow the widest flexible column, one character at a time, and return whether the table fits."""
    flexible = [i for i, column in enumerate(columns) if column.flexible]
    narrowest = _READABLE if any(column.optional for column in columns) else _NARROWEST
    for i in flexible:
        widths[i] = min(widths[i], room)  # Avoids millions of iterations below for a huge value.
    while sum(widths) + len(_GAP) * (len(widths) - 1) > room:
        widest = max(flexible, key=lambda i: widths[i], default=None)
        if widest is None or widths[widest] <= narrowest:
            return False
        widths[widest] -= 1
    return True


def _truncated(cell: str, wide: int, column: Column) -> str:
    if column.keeps_end and len(cell) > wide:
        return shortened(cell, wide - wide // 2) + cell[-(wide // 2) :]
    return shortened(cell, wide)


def _line(columns: Sequence[Column], widths: Sequence[int], cells: Sequence[str], *, cut: bool) -> str:
    parts = [
        f"{_truncated(cell, wide, column) if cut else cell:{'>' if column.right else '<'}{wide}}"
        for column, wide, cell in zip(columns, widths, cells, strict=True)
    ]
    return _GAP.join(parts).rstrip()
