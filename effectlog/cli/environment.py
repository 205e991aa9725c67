"""The variables of the environment that stand for options: one rule for all of them. Leaf module."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from functools import partial

import click
from click.types import StringParamType

STORE = "EFFECTLOG_STORE"
"""The store, for every command."""


class Files(StringParamType):
    """Paths, which a variable separates as ``PATH`` does."""

    def split_envvar_value(self, rv: str) -> list[str]:
        return [rv] if os.path.lexists(rv) else rv.split(os.pathsep)


class Pairs(StringParamType):
    """``NAME=VALUE``. A variable has one, or one on each line, or several words, quoted as in a shell."""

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
    """The command, every option of which may be given by a variable that its help names.

    ``--older-than`` of ``purge`` is ``EFFECTLOG_PURGE_OLDER_THAN``; ``--store`` is the same for all.
    """
    for option in command.params:
        if isinstance(option, click.Option) and option.envvar is None:
            option.envvar = variable(command.name or "", option)
            option.show_envvar = True
        if isinstance(option, click.Option):
            vars(option)["resolve_envvar_value"] = partial(_value, option)
    return command


def _value(option: click.Option, _ctx: click.Context) -> str | None:
    """The option's variable, from an env file that Windows may have saved with its mark and its line ends."""
    text = os.environ.get(f"{option.envvar}") or os.environ.get(f"\ufeff{option.envvar}", "")
    # A file or a run may have been made under the name with the line end: their own readers decide.
    return (text if {"--store", "--key"} & set(option.opts) else text.rstrip("\r\n")) or None


def variable(command: str, option: click.Option) -> str:
    """The name of the variable for an option."""
    flag = max(option.opts, key=len).lstrip("-")
    return STORE if flag == "store" else f"EFFECTLOG_{command}_{flag}".replace("-", "_").upper()
