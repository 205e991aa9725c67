"""Finds the form in which a class is stored: the program's registration, or one that effectlog brings."""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, TypeVar

from effectlog.codec import classes, orm_rows

if TYPE_CHECKING:
    from collections.abc import Callable

    from effectlog.codec.classes import Form

T = TypeVar("T")

_LIBRARIES: tuple[tuple[str, Callable[[type], Form | None]], ...] = (
    ("django.db.models", orm_rows.django_form),
    ("sqlalchemy.orm", orm_rows.sqlalchemy_form),
)
"""A function is called only if the program has imported the module beside it."""

stored_classes: set[type] = set()
"""The classes whose instances this process has stored in a form."""


def form_of(cls: type) -> Form | None:
    """Return the form of ``cls``, or None if the codec stores it by itself or not at all."""
    return classes.registered_form(cls) or _own_form(cls)


@lru_cache(maxsize=1024)  # None stays right, because a library's classes don't exist before its import.
def _own_form(cls: type) -> Form | None:
    forms = (find(cls) for module, find in _LIBRARIES if module in sys.modules)
    return next(filter(None, forms), None)


def for_first_caller(value: T, copy: T) -> T:
    """Return ``value`` if any part of it was stored in a form, and otherwise its decoded ``copy``.

    A form may leave something out, such as an API key, which the caller that made the value still needs.
    """
    if not stored_classes or type(value) in _ATOMS:
        return copy
    seen: dict[int, object] = {}  # It holds the parts, so that their ids are not reused.
    waiting: list[Any] = [value]
    while waiting:
        part = waiting.pop()
        cls = type(part)
        if cls in stored_classes:
            return value
        if cls in _ATOMS or id(part) in seen:
            continue
        seen[id(part)] = part
        if issubclass(cls, dict):
            waiting += (*part, *part.values())
        elif issubclass(cls, (list, tuple, set, frozenset)):
            waiting += part
        elif classes.is_record(cls):
            with suppress(classes.RefusalError):  # A custom codec has stored it.
                state = classes.state_of(part)
                waiting += (state.fields, state.others)
    return copy


_ATOMS = frozenset({str, int, float, bool, bytes, type(None)})
