"""Tells whether plain data has changed, several times faster than a fingerprint does.

The pickler only walks the value. Its bytes are hashed as they come, and are never kept or loaded.
"""

from __future__ import annotations

import pickle
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from types import SimpleNamespace
from typing import Any
from uuid import UUID

from effectlog.codec.classes import EXTRA, PRIVATE, is_pydantic, is_record, layout_of, registered_form

type Snapshot = list[Any]

_IMMUTABLE = (date, time, timedelta, Decimal, UUID, Enum)


class _Walker(pickle.Pickler):
    def __init__(self, found: Snapshot) -> None:
        super().__init__(SimpleNamespace(write=lambda piece: found.append(hash(piece))))
        self._found = found
        self._kinds: dict[type, str] = {}

    def reducer_override(self, value: Any) -> Any:
        """Stand in for every object's own pickling, which may query."""
        cls = type(value)
        kind = self._kinds.get(cls) or self._kinds.setdefault(cls, _kind_of(cls))
        if kind == "immutable":
            self._found.append((id(value), value))  # Kept, so that its id is not reused.
            return list, ()
        if kind == "model":
            return list, (id(cls), value.__dict__, getattr(value, EXTRA, None), getattr(value, PRIVATE, None))
        if kind == "record":
            return list, (id(cls), object.__getstate__(value))
        if value is list:
            return NotImplemented
        raise TypeError


def _kind_of(cls: type) -> str:
    if registered_form(cls) or (is_record(cls) and not layout_of(cls).holds_fields):
        return "other"
    if is_record(cls):
        return "model" if is_pydantic(cls) else "record"
    return "immutable" if issubclass(cls, _IMMUTABLE) else "other"


def snapshot(value: Any) -> Snapshot | None:
    """Return a list that stays equal while the value does, or None if it holds any other object, as a row.

    Compare only snapshots of one object. They may differ for equal values, as after a cached property.
    """
    with suppress(Exception):
        found: Snapshot = []
        _Walker(found).dump(value)
        return found
    return None
