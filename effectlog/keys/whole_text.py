"""Formats a value for an approver, showing every field that is stored and compared.

A field that a class omits from its string form, such as a card number, may be secret. An approval question
must not leak that field into the store, so ``whole_text`` returns None for such objects.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import TYPE_CHECKING, Any

from effectlog.codec.classes import is_namedtuple, is_record, state_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


class _HidesError(Exception):
    """A class omits a field from its string form."""


def whole_text(value: Any) -> str | None:
    """Return a storable value's full text, or None if a class hides a field. Equal values give equal text."""
    try:
        return str.__str__(value) if isinstance(value, str) else _text(value, str)
    except Exception:  # Includes a failing ``__str__``, which the template reports when it renders.
        return None


def _text(value: Any, shown: Callable[[Any], str] = repr) -> str:
    """Format a value. ``shown`` is the function Python would print it with: ``repr`` for nested values."""
    cls = type(value)
    if isinstance(value, str):
        return repr(str.__str__(value))  # Also gives the plain string of a string enum member.
    if isinstance(value, Enum):
        return f"{cls.__name__}.{value.name}"
    if is_namedtuple(cls):
        return _called(cls, zip(cls._fields, value, strict=True), shown(value))
    if is_record(cls):
        state = state_of(value)
        extra = [pair for given in state.undeclared.values() for pair in given.items()]
        return _called(cls, [*state.fields.items(), *extra], shown(value))
    if isinstance(value, Mapping):
        return "{" + ", ".join(sorted(f"{_text(key)}: {_text(part)}" for key, part in value.items())) + "}"
    if isinstance(value, set | frozenset):
        return "{" + ", ".join(sorted(map(_text, value))) + "}"
    if isinstance(value, list | tuple):
        texts = ", ".join(map(_text, value))
        return f"[{texts}]" if isinstance(value, list) else f"({texts})"
    return str(value)


def _called(cls: type, fields: Iterable[tuple[str, Any]], shown: str) -> str:
    texts = []
    for name, part in fields:
        if f"{name}={part!r}" not in shown:
            raise _HidesError
        texts.append(f"{name}={_text(part)}")
    return f"{cls.__name__}({', '.join(texts)})"
