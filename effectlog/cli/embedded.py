"""Offers ``effectlog worker`` as a command of a framework whose command line uses argparse."""

from __future__ import annotations

import os
from argparse import ArgumentParser
from collections.abc import Mapping
from typing import Any

import click

from effectlog.cli.main import command_line, variable
from effectlog.cli.worker import worker

_OPTIONS = [
    option
    for option in worker.params
    if isinstance(option, click.Option) and option.name not in ("store", "log", "lease", "codec")
]
"""The worker's options, without those that the framework's settings decide."""


def add_worker_options(parser: ArgumentParser, *, concurrency: int) -> None:
    """Add the worker's arguments, with another default for ``--concurrency``. The worker checks them."""
    parser.add_argument("modules", metavar="MODULE", nargs="*", help="Further modules that declare tasks.")
    for option in _OPTIONS:
        form: dict[str, Any] = {"action": "store_true"} if option.is_flag else {"metavar": option.metavar}
        if option.multiple:
            form["action"] = "append"
        if option.name == "concurrency":
            form["default"] = os.environ.get(variable("worker", option)) or concurrency
        text = f"{option.help} Default: %(default)s." if "default" in form else option.help
        parser.add_argument(*option.opts, dest=option.name, help=text, **form)


def run_worker(log: str, given: Mapping[str, Any]) -> None:
    """Run the worker on the log ``MODULE:LOG`` until a signal stops it. Always raises SystemExit."""
    words = ["worker", "--log", log]
    for option in _OPTIONS:
        values = given.get(option.name or "")
        words += [
            option.opts[0] if option.is_flag else f"{option.opts[0]}={value}"
            for value in (values if isinstance(values, list | tuple) else [values])
            if value is not None and value is not False
        ]
    command_line.main([*words, *(given["modules"] or [log.partition(":")[0]])], prog_name="effectlog")
