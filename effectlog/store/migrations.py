"""Finds the migrations that a store has not applied yet.

A store records each applied migration by name and number. A build refuses a store with an unknown migration
only if that migration's number is positive, which means that its feature has been used.
"""

from __future__ import annotations

import re
from functools import cache
from importlib import resources
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from effectlog.errors import StoreRefused

if TYPE_CHECKING:
    from collections.abc import Mapping

_FILE = re.compile(r"^(\d{4})_[a-z]+(_[a-z]+)*\.sql$")
_NUMBER_OFFSET = 100
"""The offset added to a migration file's number, so that the earliest builds refuse the store."""
_OPEN_TO_ALL = 111
"""The highest migration number that build 6eef58e accepts. Later ones are stored as negative until used."""


class Migration(NamedTuple):
    number: int
    """The number as recorded in the store."""
    name: str
    script: str


@cache
def migrations(dialect: str) -> tuple[Migration, ...]:
    """Return the migrations that create a new store, in order."""
    return _read(dialect, "migrations", _NUMBER_OFFSET)


@cache
def early_migrations(dialect: str) -> tuple[Migration, ...]:
    """Return the earliest builds' follow-up migrations, whose changes the current 0001 already includes."""
    return _read(dialect, "migrations/early", 0)


def _read(dialect: str, folder: str, counted_on: int) -> tuple[Migration, ...]:
    found = []
    for file in (resources.files("effectlog.store") / dialect / folder).iterdir():
        match = _FILE.match(file.name)
        if match:
            number = counted_on + int(match[1])
            in_store = number if number <= _OPEN_TO_ALL else -number
            found.append(Migration(in_store, file.name, file.read_text(encoding="utf-8")))
    return tuple(sorted(found, key=attrgetter("name")))


def missing_migrations(dialect: str, applied: Mapping[int, str], store: str) -> list[Migration]:
    """Return the unapplied migrations in order. ``applied`` maps applied migrations' numbers to names.

    Raises StoreRefused if the store holds data that this build can't read.
    """
    known = migrations(dialect)
    if 1 in applied:
        known = (*early_migrations(dialect), *known)
    # Match by number as well as by name, so that a store with a damaged migration name still opens.
    numbers, names = {m.number for m in known}, {m.name for m in known}
    unreadable = sorted(n for at, n in applied.items() if at > 0 and at not in numbers and n not in names)
    if unreadable:
        raise StoreRefused(
            f"{store} holds data that only a newer effectlog can read ({', '.join(unreadable)}); upgrade "
            "effectlog here"
        )
    return [m for m in known if m.number not in applied and m.name not in applied.values()]


def is_early(applied: Mapping[int, str]) -> bool:
    """Whether the store still has the schema of one of the earliest builds."""
    return 0 < max(applied, default=0) < _NUMBER_OFFSET


def in_use(store: str) -> StoreRefused:
    return StoreRefused(
        f"{store} is still used by a worker of the early effectlog that made it. The versions can't share a "
        "store: a run that awaits one of that worker's runs would never resume, and requests in flight "
        "could be sent again. Stop its workers first, then open the store here"
    )
