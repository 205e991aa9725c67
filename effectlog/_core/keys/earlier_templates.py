"""Works out from a stored run key which template has given it. The store keeps no templates."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import date
from decimal import Decimal
from itertools import combinations_with_replacement
from typing import Any
from uuid import UUID

from effectlog._core.keys.identity import OtherSecretError, Seals
from effectlog.codec import fingerprint

_WORD = re.compile(r"[^\W_]+")
_MOST_WORDS = 12
"""How many words of a key are searched. The work grows with their square."""
_READERS: tuple[Callable[[str], object], ...] = (str, int, UUID, date.fromisoformat)


def arguments_in(key: str, stored: Mapping[str, str], run_id: str, seals: Seals) -> dict[str, Any]:
    """Return the arguments that stand in the key, by trying its parts against their stored fingerprints.

    This needs no stored arguments, which may be encrypted or purged.
    """
    found: dict[str, Any] = {}
    words = list(_WORD.finditer(key))[:_MOST_WORDS]
    for first, last in combinations_with_replacement(words, 2):
        for read in _READERS:
            with suppress(ValueError, OtherSecretError):
                value = read(key[first.start() : last.end()])
                tried = dict.fromkeys(filter(str.isidentifier, stored), fingerprint(value))
                sealed = seals.like(stored, tried, run_id)
                found |= {name: value for name in tried if sealed[name] == stored[name]}
    return found


def template_of(key: str, arguments: Mapping[str, Any], preferred: frozenset[str]) -> str:
    """Return the template that gives this key, or "" if the key holds no argument.

    Of several arguments with one text, a ``preferred`` parameter wins, and otherwise the first.
    """
    fields: dict[str, str] = {}
    for name in sorted(arguments, key=lambda name: name not in preferred):
        for field, text in _texts(name, arguments[name]):
            if text and text in key:
                fields.setdefault(text, field)
    if not fields:
        return ""
    parts = re.split(f"({'|'.join(map(_as_whole, sorted(fields, key=len, reverse=True)))})", key)
    fixed = (part.replace("{", "{{").replace("}", "}}") for part in parts[::2])
    named = [f"{{{fields[text]}}}" for text in parts[1::2]]
    return "".join(map(str.__add__, fixed, [*named, ""], strict=True)) if named else ""


def _texts(field: str, value: Any) -> Iterator[tuple[str, str]]:
    """Yield each field that a template could name in this value, with its text."""
    if isinstance(value, str | int | float | Decimal | UUID | date):
        yield field, format(value)
    elif hasattr(value, "_fields"):
        for name, part in zip(value._fields, value, strict=True):
            yield from _texts(f"{field}.{name}", part)
    elif isinstance(value, dict):
        for name, part in value.items():
            yield from _texts(f"{field}[{name}]", part)


def _as_whole(text: str) -> str:
    """Return a pattern for the text, except where it is only a part of a number or a word."""
    before, after = (r"\d" if end.isdigit() else r"[^\W\d_]" for end in (text[0], text[-1]))
    return f"(?<!{before}){re.escape(text)}(?!{after})"
