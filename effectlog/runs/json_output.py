"""Convert records and their values to JSON for ``--json`` output.

Conversion never fails: unsupported values become readable strings. The output is never decoded again.
"""

from __future__ import annotations

import base64
import dataclasses
import json
import math
from collections.abc import Mapping
from datetime import UTC, date, datetime, time
from enum import Enum
from typing import TYPE_CHECKING, Any

from effectlog.model import RunRecord
from effectlog.runs.records import Unreadable

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


def dumps(value: Any) -> str:
    """Return the value as indented ASCII JSON, with control characters escaped."""
    return json.dumps(jsonable(value), indent=2).replace("\x7f", "\\u007f")


def dumps_each(values: Iterable[Any]) -> Iterator[str]:
    """Yield the output of ``dumps(list(values))`` incrementally, one value at a time."""
    before = "[\n"
    for value in values:
        yield before + "  " + dumps(value).replace("\n", "\n  ")
        before = ",\n"
    yield "[]" if before == "[\n" else "\n]"


def jsonable(value: Any) -> Any:
    """Convert a value to JSON types. Records become objects, and aware datetimes become ISO 8601 in UTC."""
    match value:
        case None | bool():
            return value
        case Enum():
            return jsonable(value.value)
        case str():
            return str(value)
        case int():
            return _whole(value)
        case float():
            return value if math.isfinite(value) else str(value)
        case datetime() | date() | time():
            return _moment(value)
        case bytes() | bytearray():
            return "base64:" + base64.b64encode(value).decode()
        case Unreadable():
            return _stored(value)
    return _container(value)


def _container(value: Any) -> Any:
    if isinstance(value, RunRecord) and isinstance(unreadable := value.args.get("unreadable"), Unreadable):
        value = dataclasses.replace(value, args=_mapping(jsonable(unreadable)))
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: jsonable(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return {_key(key): jsonable(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [jsonable(item) for item in value]
    return str(value)


def _mapping(args: Any) -> dict[str, Any]:
    return args if isinstance(args, dict) else {"unreadable": args}


def _stored(value: Unreadable) -> Any:
    """Return the stored fields of a value whose class this process can't load."""
    try:
        return _untagged(json.loads(value.stored))
    except (ValueError, TypeError, RecursionError):  # The built-in codec did not write this value.
        return {"unreadable": value.reason, "stored": value.stored}


def _untagged(stored: Any) -> Any:
    match stored:
        case {"!": "dict" | "counter" | "ordereddict" | "defaultdict", "v": list(pairs)}:
            return {_key(_untagged(key)): _untagged(item) for key, item in pairs}
        case {"!": _, "v": dict(fields), "x": dict(others)}:
            return _untagged(fields | others)
        case {"!": _, "v": value}:
            return _untagged(value)
        case dict():
            return {key: _untagged(item) for key, item in stored.items()}
        case list():
            return [_untagged(item) for item in stored]
    return stored


def _whole(value: int) -> int | str:
    try:
        return int(str(value))
    except ValueError:  # Python refuses to write thousands of digits in decimal.
        return hex(value)


def _moment(value: datetime | date | time) -> str:
    if isinstance(value, datetime) and value.tzinfo is not None:
        return value.astimezone(UTC).isoformat().replace("+00:00", "Z")
    return value.isoformat()


def _key(key: Any) -> str:
    plain = jsonable(key)
    return plain if isinstance(plain, str) else json.dumps(plain)
