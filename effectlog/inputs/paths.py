"""Checks paths from env files and scripts for stray newlines, quotes and unexpanded variables."""

# ruff: noqa: PTH111, PTH112, PTH113 - pathlib raises for names that no file can have

from __future__ import annotations

import os
import re
from contextlib import suppress
from os.path import expanduser, expandvars, isdir, isfile, lexists
from pathlib import Path
from typing import BinaryIO

from effectlog.errors import ConfigurationError
from effectlog.inputs.text import COMMENT, QUOTES, stray_character, unwrapped

_VARIABLE = re.compile(r"\$\{.*?\}|\$\(.*?\)|\{\{.*?\}\}|(\$[A-Z_]|\B\$[a-z])\w*|%[A-Za-z_]{2}\w*%")
_STORES = ("*.db", "*.sqlite", "*.sqlite3", "*-owners")


def check_store_path(path: str) -> str | None:
    """Refuse to create a store at a path that looks like a mistake. Return a warning if the file exists.

    The ConfigurationError gives the cause and lists the stores in the same directory.
    """
    flaw = path_flaw(path)
    if flaw is None:
        return None
    beside = " and ".join(map(repr, _stores_beside(path)))
    named = re.sub(r"(?is)(password\s*=).*", r"\1…", path)  # The path may be a connection string.
    problem = f"the store's name {named!r} {flaw}"
    if lexists(path):
        other = f", and not {beside} beside it" if beside else ""
        return f"{problem}. A file with exactly that name exists, so it is used{other}"
    other = f" The same directory has {beside}." if beside else ""
    raise ConfigurationError(
        f"{problem}, and no file has exactly that name, so no store was made.{other} Correct the name where "
        "it is set; if the name is intended, create the empty file first"
    )


def open_file(path: str) -> BinaryIO:
    """Open a file to read its bytes. Raises ConfigurationError with the cause."""
    try:
        return Path(path).open("rb")
    except (OSError, ValueError) as error:
        cause = f"; its name {flaw}" if (flaw := path_flaw(path)) else ""
        raise ConfigurationError(
            f"{path} can't be read: {getattr(error, 'strerror', error)}{cause}"
        ) from error


def path_flaw(path: str) -> str | None:
    """Return why the path looks like a mistake, such as ``ends in a comment``, or None."""
    folder, name = os.path.split(path)
    text = name if isdir(folder) else path  # Assume that the name of an existing folder is intended.
    if stray := stray_character(text):
        return stray
    if re.search(r"[\r\n]|\\[rn]$", text):
        return "contains a line end"
    if text != text.strip(QUOTES):
        return "has quotes that no shell removed"
    if variable := _VARIABLE.search(text):
        return f"has the variable {variable[0]}, which nothing expanded"
    if text.startswith("~/"):
        return "begins with a ~ that no shell expanded"
    return "ends in a comment" if COMMENT.search(text) else None


def _stores_beside(path: str) -> list[str]:
    """Find nearby stores by name only: opening and closing a store file would drop this process's locks."""
    meant = expanduser(expandvars(unwrapped(path)))
    if meant != path and isfile(meant):
        return [meant]
    with suppress(OSError, ValueError):
        names = {
            str(one).removesuffix("-owners") for form in _STORES for one in Path(meant).parent.glob(form)
        }
        return sorted(filter(isfile, names - {str(Path(path))}))[:5]
    return []
