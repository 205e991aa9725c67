"""The exception that reports a failed command."""

from __future__ import annotations

from typing import IO, Any

import click

from effectlog.cli.output import echo
from effectlog.printable import one_line


class Failure(click.ClickException):
    """A command failure, reported as one line on standard error with exit status 1."""

    exit_code = 1

    def show(self, file: IO[Any] | None = None) -> None:
        echo(f"effectlog: {one_line(self.message)}", file=file, err=file is None)
