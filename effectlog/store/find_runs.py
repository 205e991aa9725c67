"""Builds the query that lists runs from the conditions in a dialect's ``statements.sql``.

The most selective filter chooses an index that is already in list order. The query therefore scans only runs
that match this filter, and stops once enough of them match the other filters too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from effectlog.store.protocol import RunFilter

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
        if value is not None:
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
