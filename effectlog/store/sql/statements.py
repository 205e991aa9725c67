"""Loads a dialect's named statements and migrations, and builds the query of a list."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import cache
from importlib import resources
from operator import attrgetter
from typing import Any, NamedTuple

from effectlog._base.model import hashed_address
from effectlog.errors import StoreRefused
from effectlog.store.protocol import RunFilter

Fetch = Callable[..., Awaitable[list[Any]]]
"""``fetch(statement, *args, **named)`` runs a statement, given by name or as SQL, and returns all its rows.

A list is one array parameter. SQLite binds keywords by name. PostgreSQL numbers them, so their order matters.
"""

# --- Named statements ---------------------------------------------------------------------------------------
# Statements share column lists and other fragments through includes. ``-- include: run_columns`` defines a
# fragment, and ``{run_columns}`` inserts it. ``{part+}`` also renumbers the fragment's parameters to follow
# the preceding ones.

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


# --- Pending migrations -------------------------------------------------------------------------------------
# A store records each applied migration by name and number. A build refuses a store with an unknown migration
# only if that migration's number is positive, which means that its feature has been used.

_FILE = re.compile(r"^(\d{4})_[a-z]+(_[a-z]+)*\.sql$")
_NUMBER_OFFSET = 100
"""What a store adds to a migration file's number. The numbers below it belong to the early migrations."""
_OPEN_TO_ALL = 111
"""Migrations above this number are stored as negative until used, so that a rollback can open the store."""


class Migration(NamedTuple):
    number: int
    """The number as recorded in the store."""
    name: str
    script: str


@cache
def migrations(dialect: str) -> tuple[Migration, ...]:
    return _read(dialect, "migrations", _NUMBER_OFFSET)


@cache
def early_migrations(dialect: str) -> tuple[Migration, ...]:
    """Return the migrations that bring a store of schemas 1 to 3 up to what 0001 creates."""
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


# --- Listing runs -------------------------------------------------------------------------------------------
# The most selective filter chooses an index that is already in list order. The query therefore scans only
# runs that match this filter, and stops once enough of them match the other filters too.

_FIRST = (
    "parent_id",
    "idempotency_key",
    "correlation_id",
    "error",
    "task_and_state",
    "message",
    "task",
    "state",
)
"""The filters that have their own index, from the typically most selective to the least."""

Place = tuple[float, int]
"""A run's position in a list: its creation time, and a sequence number that breaks ties."""


def find_runs(
    sql: Mapping[str, str], query: RunFilter, before: Place | None, parameter: Callable[[int], str]
) -> tuple[str, list[Any]]:
    """Return the SQL and parameter values for this filter. ``parameter`` formats the nth placeholder."""
    values: list[Any] = []
    conditions = []
    for name, *wanted in _conditions(query, before):
        condition = sql[f"find_runs_where_{name}"]
        for value in wanted:
            values.append(value)
            condition = condition.replace("{value}", parameter(len(values)), 1)
        conditions.append(condition)
    values.append(query.limit)
    statement = sql["find_runs"].replace("{index}", _index(query))
    statement = statement.replace("{conditions}", " AND ".join(conditions) or "TRUE")
    return statement.replace("{limit}", parameter(len(values))), values


def count_runs(
    sql: Mapping[str, str], query: RunFilter, parameter: Callable[[int], str]
) -> tuple[str, list[Any]]:
    """Return the SQL and parameter values that count the matching runs, up to the filter's limit."""
    found, values = find_runs(sql, query, None, parameter)
    return sql["count_found_runs"].replace("{found}", found.rstrip().rstrip(";")), values


def _conditions(query: RunFilter, before: Place | None) -> Iterator[tuple[Any, ...]]:
    """Yield each condition's name followed by its parameter values."""
    for name in ("parent_id", "idempotency_key", "correlation_id", "task", "message", "since", "until"):
        value = getattr(query, name)
        if name == "correlation_id" and "@" in (value or ""):
            address = value.lower().rpartition("<")[2].removesuffix(">").removeprefix("mailto:")
            yield "recipient", value, f" {address} ", f" {hashed_address(address)} ", value
        elif value is not None:
            yield name, value
    if query.state is not None:
        yield "state", query.state.value
    if query.error is not None:
        yield "error", query.error.rpartition(".")[2]
        if "." in query.error:
            yield "error_type", query.error
    if before is not None:
        yield "before", *before


def _index(query: RunFilter) -> str:
    given = {name for name in _FIRST if getattr(query, name, None) is not None}
    if {"task", "state"} <= given:
        given.add("task_and_state")
    return next((name for name in _FIRST if name in given), "created_at")
