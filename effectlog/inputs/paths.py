"""Paths from env files and scripts, which may still carry a line end, quotes or an unexpanded variable."""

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
    """Refuse to make a store under a name that looks like an accident; return a warning if the file exists.

    Raises ConfigurationError with the cause and the stores that lie beside it.
    """
    flaw = path_flaw(path)
    if flaw is None:
        return None
    beside = " and ".join(map(repr, _stores_beside(path)))
    named = re.sub(r"(?is)(password\s*=).*", r"\1…", path)  # A connection string, taken for a path.
    problem = f"the store's name {named!r} {flaw}"
    if lexists(path):
        other = f", and not {beside} beside it" if beside else ""
        return f"{problem}. A file of that very name exists, so it is used{other}"
    other = f" Beside it lies {beside}." if beside else ""
    raise ConfigurationError(
        f"{problem}, and no file has that very name, so no store was made.{other} Correct the name where it "
        "is set; if you mean it, create the empty file first"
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
    """Why the name looks like an accident, as in ``ends in a comment``; else None."""
    folder, name = os.path.split(path)
    text = name if isdir(folder) else path  # A folder that exists is meant, whatever its name.
    if stray := stray_character(text):
        return stray
    if re.search(r"[\r\n]|\\[rn]$", text):
        return "contains a line end"
    if text != text.strip(QUOTES):
        return "has quotes that no shell took away"
    if variable := _VARIABLE.search(text):
        return f"has the variable {variable[0]}, which nothing expanded"
    if text.startswith("~/"):
        return "begins with a ~ that no shell expanded"
    return "ends in a comment" if COMMENT.search(text) else None


def _stores_beside(path: str) -> list[str]:
    """Found by name alone: closing a store's file would drop the locks that this process holds on it."""
    meant = expanduser(expandvars(unwrapped(path)))
    if meant != path and isfile(meant):
        return [meant]
    with suppress(OSError, ValueError):
        names = {
            str(one).removesuffix("-owners") for form in _STORES for one in Path(meant).parent.glob(form)
        }
        return sorted(filter(isfile, names - {str(Path(path))}))[:5]
    return []
