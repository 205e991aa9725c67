"""Asks for confirmation in a terminal; when run non-interactively, only prints a warning."""

from __future__ import annotations

import sys

import click

from effectlog.cli.output import echo
from effectlog.printable import one_line


def confirm(warning: str, question: str) -> None:
    """Print the warning. In a terminal, ask for confirmation and raise click.Abort if the user declines."""
    echo(f"effectlog: {one_line(warning)}", err=True)
    if sys.stdin.isatty() and sys.stderr.isatty():
        click.confirm(question, abort=True, err=True)
