"""Maps every command-line option to an environment variable."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from functools import partial

import click
from click.types import StringParamType

STORE = "EFFECTLOG_STORE"


class Files(StringParamType):
    """File paths. In an environment variable, multiple paths are separated as in ``PATH``."""

    def split_envvar_value(self, rv: str) -> list[str]:
        return [rv] if os.path.lexists(rv) else rv.split(os.pathsep)


class Pairs(StringParamType):
    """``NAME=VALUE`` pairs. An environment variable lists them one per line or as shell-quoted words."""

    def split_envvar_value(self, rv: str) -> list[str]:
        return [pair for line in rv.splitlines() if line.strip() for pair in self._split(line.strip())]

    def _split(self, line: str) -> list[str]:
        words = line.split()
        if any(word[0] in "'\"" or word.partition("=")[2][:1] in ("'", '"') for word in words):
            with suppress(ValueError):
                words = shlex.split(line)
        if all("=" in word for word in words):
            return words
        if line.count("=") <= 1:
            return [line]
        raise click.BadParameter(
            f"it is not clear where each NAME=VALUE of {line!r} ends; put each in quotes, or on its own line"
        )


def with_environment(command: click.Command) -> click.Command:
    """Give each of the command's options an environment variable, and show the variable in the help.

    For example, ``purge --older-than`` reads ``EFFECTLOG_PURGE_OLDER_THAN``. All commands share ``STORE``.
    """
    for option in command.params:
        if isinstance(option, click.Option) and option.envvar is None:
            option.envvar = variable(command.name or "", option)
            option.show_envvar = True
        if isinstance(option, click.Option):
            vars(option)["resolve_envvar_value"] = partial(_value, option)
    return command


def _value(option: click.Option, _ctx: click.Context) -> str | None:
    """Read the option's variable, tolerating the byte order mark and line endings of a Windows env file."""
    text = os.environ.get(f"{option.envvar}") or os.environ.get(f"\ufeff{option.envvar}", "")
    # Don't strip --store or --key here: an existing file name or run key may include the line ending.
    return (text if {"--store", "--key"} & set(option.opts) else text.rstrip("\r\n")) or None


def variable(command: str, option: click.Option) -> str:
    """Return the name of the option's environment variable."""
    flag = max(option.opts, key=len).lstrip("-")
    return STORE if flag == "store" else f"EFFECTLOG_{command}_{flag}".replace("-", "_").upper()
