"""Reads the named statements of a dialect's ``statements.sql``.

Statements share column lists and other fragments through includes. ``-- include: run_columns`` defines a
fragment, and ``{run_columns}`` inserts it. ``{part+}`` also renumbers the fragment's parameters to follow the
preceding ones.
"""

from __future__ import annotations

import re
from functools import cache
from importlib import resources
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

_PART = re.compile(r"^-- (name|include): (\w+)$", re.MULTILINE)
_INCLUDE = re.compile(r"\{(\w+)(\+?)\}")
_PARAMETER = re.compile(r"\$(\d+)")


@cache
def statements(dialect: str) -> Mapping[str, str]:
    """Return the dialect's statements by name, with includes expanded. Duplicate names raise ValueError."""
    includes = _parts(dialect, "include")
    return {name: _with_includes(text, includes) for name, text in _parts(dialect, "name").items()}


def _with_includes(text: str, includes: Mapping[str, str]) -> str:
    whole, at = "", 0
    for found in _INCLUDE.finditer(text):
        if found[1] in includes:
            part = _with_includes(includes[found[1]], includes)
            whole += text[at : found.start()]
            whole += _renumbered(part, whole) if found[2] else part
            at = found.end()
    return whole + text[at:]


def _renumbered(part: str, before: str) -> str:
    last = max((int(number) for number in _PARAMETER.findall(before)), default=0)
    return _PARAMETER.sub(lambda found: f"${int(found[1]) + last}", part)


@cache
def columns_in(dialect: str, include: str) -> tuple[str, ...]:
    """Return an include's column names in order, using the alias of each computed column."""
    return tuple(
        column.split(" AS ")[-1].strip() for column in _parts(dialect, "include")[include].split(",")
    )


@cache
def _parts(dialect: str, wanted: str) -> Mapping[str, str]:
    text = (resources.files("effectlog.store") / dialect / "statements.sql").read_text(encoding="utf-8")
    _, *pieces = _PART.split(text)
    found = [
        (name, body.strip().rstrip(";"))
        for kind, name, body in zip(pieces[::3], pieces[1::3], pieces[2::3], strict=True)
        if kind == wanted
    ]
    parts = dict(found)
    if len(parts) != len(found):
        raise ValueError(f"{dialect}/statements.sql has two parts with the same name")
    return parts
