"""Stores as released builds left them, in ``tests/released/stores``, and what a log finds in one.

Each of those builds has written its ``contents`` down, so that reads by public functions alone.
"""

from __future__ import annotations

import gzip
import hashlib
import json
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from datetime import datetime
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psycopg

if TYPE_CHECKING:
    from effectlog.sync import SyncLog

FOLDER = Path(__file__).parents[1] / "released" / "stores"
SAMPLES = sorted(path.parent for path in FOLDER.glob("*/*/expected.json.gz"))
"""One folder for each build and database, such as ``6eef58e/sqlite``."""
STORES = {"sqlite": "store.db.gz", "postgres": "store.sql.gz"}
_VALUES = {"args", "result", "value"}
"""Fields of records that hold what the application stored."""
_ALL = 10_000
_LONG = 10_000
"""Characters of a value that are kept as they are; of a longer one the length and the hash."""


def expected(sample: Path) -> dict[str, Any]:
    """Return what the build that made the store read in it, as ``contents`` returned it there."""
    found: dict[str, Any] = json.loads(gzip.decompress((sample / "expected.json.gz").read_bytes()))
    return found


def requests(ledger: Path) -> list[tuple[str, str]]:
    """Return what was requested and under which operation id, in order."""
    return [tuple(json.loads(line).values()) for line in ledger.read_text(encoding="utf-8").splitlines()]


def restored(sample: Path, place: str | Path) -> str:
    """Copy the sample's store into an empty folder or PostgreSQL database, and return its address."""
    if sample.name == "sqlite":
        store = Path(place) / "runs.db"
        store.write_bytes(gzip.decompress((sample / STORES["sqlite"]).read_bytes()))
        return str(store)
    with psycopg.connect(str(place), autocommit=True) as connection:
        connection.execute(gzip.decompress((sample / STORES["postgres"]).read_bytes()))
    return str(place)


def contents(log: SyncLog) -> dict[str, Any]:
    """Return all that the public functions find in a store, as JSON, but for what the clock changes."""
    doubts = [doubt for doubt in log.list_doubts(limit=_ALL) if doubt.state != "running"]
    return {
        "runs": {run.id: _run(log.get_run(run.id).record()) for run in log.list_runs(limit=_ALL)},
        "schedules": {schedule.task: _plain(schedule) for schedule in log.list_schedules()},
        "questions": [question.id for question in log.list_questions(limit=_ALL)],
        "doubts": [[doubt.effect.key, doubt.policy, _plain(doubt.first_request)] for doubt in doubts],
        "rates": {limit.name: [limit.per_second, limit.burst] for limit in log.list_limits()},
    }


def _run(record: Any) -> dict[str, Any]:
    run: dict[str, Any] = _plain(record)
    for effect in run["effects"]:
        if effect["resolved_by"] is None:
            del effect["evidence"]  # The reader's own words for what is stored.
    if run["state"] == "running":
        for effect in run["effects"]:
            del effect["in_doubt"]  # It is once the worker is known to be dead.
    if run["state"] == "held":
        del run["due_at"]  # It is due when somebody decides, which builds store in different ways.
    return run


def _plain(value: Any, name: str = "") -> Any:
    if name in _VALUES:
        return {key: _text(item) for key, item in value.items()} if name == "args" else _text(value)
    if is_dataclass(value):
        return {field.name: _plain(getattr(value, field.name), field.name) for field in fields(value)}
    if isinstance(value, tuple):
        return [_plain(item) for item in value]
    if isinstance(value, datetime):
        return value.isoformat()
    return value.value if isinstance(value, Enum) else value


def _text(value: Any) -> str:
    text = repr(value)
    if len(text) <= _LONG:
        return text
    return f"{len(text)} characters, {hashlib.sha256(text.encode(errors='surrogatepass')).hexdigest()}"


def differences(expected: Any, found: Any, path: str = "") -> dict[str, tuple[Any, Any]]:
    """Return what is not as expected, by its path; more fields than expected are fine."""
    if isinstance(expected, dict) and isinstance(found, dict):
        return _all(expected, found, path)
    if isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        return _all(dict(enumerate(expected)), dict(enumerate(found)), path)
    return {} if expected == found else {path: (expected, found)}


def _all(expected: Mapping[Any, Any], found: Mapping[Any, Any], path: str) -> dict[str, tuple[Any, Any]]:
    different: dict[str, tuple[Any, Any]] = {}
    for key, value in expected.items():
        different |= differences(value, found.get(key, "missing"), f"{path}/{key}")
    return different
