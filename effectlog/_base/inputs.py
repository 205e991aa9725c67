"""Finds the mistakes that copying and env files leave in keys, names and paths."""

# ruff: noqa: PTH111, PTH112, PTH113 - pathlib raises for names that no file can have

from __future__ import annotations

import os
import re
import unicodedata
from contextlib import suppress
from os.path import expanduser, expandvars, isdir, isfile, lexists
from pathlib import Path

from effectlog.errors import ConfigurationError

# --- Keys and names -----------------------------------------------------------------------------------------

_NO_BREAK = "\u00a0\u2007\u2009\u202f"
_INVISIBLE = "\u00ad\u200b\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2060\u2066\u2067\u2068\u2069\ufeff"
_WIDE = "\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2008\u200a\u2028\u2029\u205f\u3000"
BLANKS = f" \t\n\v\f\r\x1a\x85\u200c\u200d{_NO_BREAK}{_INVISIBLE}{_WIDE}"
"""Characters that are invisible at the start or end of a string."""
QUOTES = "\"'`\u2018\u2019\u201c\u201d\u201e"
_COMMENT = re.compile(r"\s#(?!\d).*")

_VISIBLE = str.maketrans(_NO_BREAK, " " * len(_NO_BREAK), _INVISIBLE)
_CHARACTER_NAMES = {
    " ": "a blank",
    "\t": "a tab",
    "\n": "a line end",
    "\r": "a carriage return, the line end of Windows",
    "\u00a0": "a no-break blank",
    "\ufeff": "a byte order mark",
}


def visible(text: str) -> str:
    """Return the text as a person sees it: trimmed, with plain spaces, and NFC-normalised."""
    return unicodedata.normalize("NFC", text.strip(BLANKS).translate(_VISIBLE))


def stray_character(text: str) -> str | None:
    """Describe an invisible character in the text, as in ``ends in a blank (U+0020)``, or return None."""
    inside = next((char for char in text if ord(char) in _VISIBLE), "")
    for place, char in (("ends in", text[-1:]), ("begins with", text[:1]), ("contains", inside)):
        if char and char in BLANKS:
            name = _CHARACTER_NAMES.get(char) or f"the character {unicodedata.name(char, 'control').lower()}"
            return f"{place} {name} (U+{ord(char):04X})"
    return None


def unwrapped(text: str) -> str:
    """Return the visible text without any quotes or trailing comment left over from an env file."""
    return visible(_COMMENT.sub("", text)).strip(QUOTES)


# --- Paths --------------------------------------------------------------------------------------------------

_VARIABLE = re.compile(r"\$\{.*?\}|\$\(.*?\)|\{\{.*?\}\}|(\$[A-Z_]|\B\$[a-z])\w*|%[A-Za-z_]{2}\w*%")
_STORE_FILES = ("*.db", "*.sqlite", "*.sqlite3", "*-owners")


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
    return "ends in a comment" if _COMMENT.search(text) else None


def _stores_beside(path: str) -> list[str]:
    """Find nearby stores by name only: opening and closing a store file would drop this process's locks."""
    meant = expanduser(expandvars(unwrapped(path)))
    if meant != path and isfile(meant):
        return [meant]
    with suppress(OSError, ValueError):
        names = {
            str(one).removesuffix("-owners") for form in _STORE_FILES for one in Path(meant).parent.glob(form)
        }
        return sorted(filter(isfile, names - {str(Path(path))}))[:5]
    return []
