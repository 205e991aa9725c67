"""Writes all command output, escaping characters that could control the terminal."""

from __future__ import annotations

import os
import shutil
import sys
from typing import IO, Any

import click

from effectlog.printable import printable


def echo(text: str, *, err: bool = False, file: IO[Any] | None = None, nl: bool = True) -> None:
    """Write the escaped text, followed by a newline unless ``nl`` is false."""
    click.echo(printable(text), err=err, file=file, nl=nl)


def stderr_is_stdout() -> bool:
    """Whether standard output and standard error go to the same terminal or file."""
    try:
        return os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    except (OSError, ValueError):  # A stream is closed, or was replaced by an object that is not a file.
        return False


def progress(text: str) -> None:
    """Overwrite the progress line on standard error."""
    click.echo(f"\r{printable(text)}\r", nl=False, err=True)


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
