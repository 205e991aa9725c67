"""Validate a caller's run filters and convert them to a store query."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, TypedDict

from effectlog.decorators.task import spec_of
from effectlog.error_info import type_name
from effectlog.errors import ConfigurationError
from effectlog.model import RunState, error_path
from effectlog.runs.named import RUN_ID
from effectlog.store.protocol import RunFilter
from effectlog.validation import is_storable

if TYPE_CHECKING:
    from effectlog.decorators.task import Task


class RunFilters(TypedDict, total=False):
    """Filters that select runs. A run must match every filter that is not None.

    ``state`` is a ``RunState`` or its name. ``task`` is a task or its stored name. ``idempotency_key``,
    ``correlation_id`` and ``parent_id`` match exactly. ``error`` is an exception class, its path
    (``"shop.CardDeclined"``) or its bare name. ``message`` matches the error message, ignoring numbers and
    ids. ``since`` (inclusive) and ``until`` (exclusive) bound the creation time; each is a timezone-aware
    datetime or a timedelta before now.
    """

    state: RunState | str | None
    task: Task[..., Any, Any] | str | None
    idempotency_key: str | None
    correlation_id: str | None
    parent_id: str | None
    error: type[BaseException] | str | None
    message: str | None
    since: datetime | timedelta | None
    until: datetime | timedelta | None


def known_state(state: RunState | str) -> RunState:
    """Return the state with this name, or raise a ConfigurationError that lists the valid names."""
    try:
        return RunState(state)
    except ValueError:
        known = ", ".join(candidate.value for candidate in RunState)
        raise ConfigurationError(f"state {state!r} is not one of {known}") from None


def run_filter(call: str, filters: RunFilters, *, before: str | None = None, limit: int = 0) -> RunFilter:
    """Convert a caller's filters to a store filter. ``call`` is the method name for error messages.

    Raises TypeError for an unknown filter and ConfigurationError for an invalid value. ``before`` must look
    like a run id, because any other string would silently select an arbitrary position in the list.
    """
    unknown = sorted(set(filters) - set(RunFilters.__annotations__))
    if unknown:
        known = ", ".join(RunFilters.__annotations__)
        raise TypeError(f"{call}() has no filter {unknown[0]!r}; there are {known}")
    if before is not None and not RUN_ID.fullmatch(before):
        raise ConfigurationError(f"before={before!r} is not a run's id; give the id of a run that was listed")
    state, task = filters.get("state"), filters.get("task")
    return RunFilter(
        None if state is None else known_state(state),
        task if task is None or isinstance(task, str) else spec_of(task).name,
        limit,
        before,
        idempotency_key=_text(call, "idempotency_key", filters.get("idempotency_key")),
        correlation_id=_text(call, "correlation_id", filters.get("correlation_id")),
        parent_id=_text(call, "parent_id", filters.get("parent_id")),
        error=_error(call, filters.get("error")),
        message=_text(call, "message", filters.get("message")),
        since=moment_of(call, "since", filters.get("since")),
        until=moment_of(call, "until", filters.get("until")),
    )


def bulk_filter(
    call: str, filters: RunFilters, *, before: str | None, otherwise: RunState | None = None
) -> RunFilter:
    """Like ``run_filter``, but require a filter, so that a bulk action can't hit every run by accident.

    ``otherwise`` is the default for the ``state`` filter.
    """
    chosen = run_filter(call, filters, before=before)
    if not any(value is not None for value in filters.values()):
        raise ConfigurationError(
            f"{call}() without a filter would affect every run of every task; add a filter, as in "
            f"{call}(state='pending') or {call}(task=fulfil)"
        )
    if chosen.state is None and otherwise is not None:
        return run_filter(call, {**filters, "state": otherwise}, before=before)
    return chosen


def _text(call: str, name: str, given: object) -> str | None:
    if given is None or (isinstance(given, str) and is_storable(given)):
        return given
    raise ConfigurationError(f"{call}({name}={given!r}): pass a string, exactly as it was stored")


def _error(call: str, given: object) -> str | None:
    if isinstance(given, type) and issubclass(given, BaseException):
        return type_name(given)
    path = _text(call, "error", given)
    return None if path is None else error_path(path)


def moment_of(call: str, name: str, given: object) -> float | None:
    """Convert an aware datetime or a timedelta before now to epoch seconds, or raise ConfigurationError."""
    if given is None:
        return None
    if isinstance(given, timedelta):
        with suppress(OverflowError):
            given = datetime.now(UTC) - given
    if isinstance(given, datetime) and given.tzinfo is not None:
        return given.timestamp()
    raise ConfigurationError(
        f"{call}({name}={given!r}): give a datetime with a timezone, as in datetime.now(UTC), or a timedelta "
        "before now"
    )
