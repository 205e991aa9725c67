"""Defines the codec's internal exception, which records the path to the offending value.

The public functions convert ``RefusalError`` to ``EncodingError`` or ``DecodingError``. The path is built
while the exception propagates, so valid values pay nothing for path tracking.
"""

from __future__ import annotations

import io
import types
from collections.abc import AsyncIterator, Iterator
from pathlib import PurePath
from typing import Any

_SHOWN_PARTS = 12


class RefusalError(Exception):
    """A value can't be encoded or decoded. ``parts`` is the path to the value, innermost segment first."""

    def __init__(self, reason: str, type_name: str) -> None:
        super().__init__(reason)
        self.reason = reason
        self.type_name = type_name
        self.parts: list[str] = []

    def under(self, part: str) -> RefusalError:
        """Add the enclosing container's path segment and return this error."""
        self.parts.append(part)
        return self

    @property
    def path(self) -> str:
        """The location inside the value, such as ``["items"][3].owner``. A very deep path is shortened."""
        parts = self.parts[::-1]
        if len(parts) > _SHOWN_PARTS:
            half = _SHOWN_PARTS // 2
            parts = [*parts[:half], "…", *parts[-half:]]
        return "".join(parts)


def item(key: object) -> str:
    """Format a dict key or list index as a path segment."""
    return f'["{key[:60]}"]' if type(key) is str and key.isprintable() else f"[{shown(key)}]"


def shown(value: object) -> str:
    """Return a truncated ``repr``. Never raises, even if the value's ``__repr__`` does."""
    try:
        return repr(value)[:60]
    except Exception:
        return f"<{type_name(type(value))}>"


def type_name(cls: type) -> str:
    if cls.__module__ == "builtins":
        return cls.__qualname__
    return f"{cls.__module__}.{cls.__qualname__}"


_BUILTINS = (str, int, float, bytes, list, dict, tuple, set, frozenset)

_REASONS: tuple[tuple[type | tuple[type, ...], str], ...] = (
    (types.CoroutineType, "it was never awaited: return its result with `await`"),
    (AsyncIterator, "it can be read only once: materialise it with `[item async for item in ...]`"),
    (io.IOBase, "an open file belongs to its process: use its content or its path"),
    (Iterator, "it can be read only once: materialise it with `list(...)`"),
    ((bytearray, memoryview), "convert it with `bytes(...)`"),
    (PurePath, "use its text: `str(...)`"),
)


def reason_against(value: Any) -> str:
    """Return the clause of the error message that says why the value can't be stored and what to do."""
    for kinds, reason in _REASONS:
        if isinstance(value, kinds):
            return reason
    if callable(value):
        return "code can't be stored: use a value, or a name by which the code is found again"
    if (from_pydantic := _pydantic_reason(type(value))) is not None:
        return from_pydantic
    base = next((base.__name__ for base in _BUILTINS if isinstance(value, base)), None)
    if base is not None:
        return f"a subclass of {base} would lose its type when decoded: use a plain {base}"
    return "use plain values, a dataclass, an enum, a pydantic model or a msgspec Struct"


def _pydantic_reason(cls: type) -> str | None:
    """Return advice for pydantic field types and pydantic 1 models, without importing pydantic."""
    if hasattr(cls, "get_secret_value"):
        return "a secret would be readable in the store: pass the name under which the task finds it"
    if hasattr(cls, "__fields_set__") and hasattr(cls, "__fields__"):
        return "it is a model of pydantic 1: use its `.dict()`, or make it a model of pydantic 2"
    if cls.__module__.partition(".")[0] in ("pydantic", "pydantic_core"):
        return "use its text: `str(...)`"
    return None
