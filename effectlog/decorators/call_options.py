"""Defines and validates the options for a single call of a task."""

from __future__ import annotations

from dataclasses import dataclass, fields
from datetime import datetime

from effectlog.errors import ConfigurationError
from effectlog.keys import check_name
from effectlog.printable import shown


@dataclass(frozen=True, slots=True)
class CallOptions:
    """The options that ``with_options`` sets for a call."""

    idempotency_key: str | None = None
    delay: float = 0.0
    at: datetime | None = None
    correlation_id: str | None = None

    def __str__(self) -> str:
        given = [
            f"{field.name}={shown(value)}"
            for field in fields(self)
            if (value := getattr(self, field.name)) != field.default
        ]
        return f" with {', '.join(given)}" if given else ""


CALL_OPTIONS = tuple(field.name for field in fields(CallOptions))


def check_options(
    name: str, key: str | None, correlation_id: str | None, delay: float, at: datetime | None
) -> None:
    """Raise ConfigurationError if the idempotency key, correlation id or due time is invalid."""
    if key is not None:
        check_name(f"task {name}: an idempotency key", key)
    if correlation_id is not None:
        check_name(f"task {name}: a correlation id", correlation_id)
    if at is not None and not isinstance(at, datetime):
        raise ConfigurationError(f"task {name}: at={at!r}; give a datetime with a time zone")
    if at is not None and at.utcoffset() is None:
        raise ConfigurationError(
            f"task {name}: at={at.isoformat()} has no time zone; give one, as in "
            f"datetime.now(UTC) + timedelta(hours=1)"
        )
    if at is not None and delay:
        raise ConfigurationError(f"task {name}: give delay= or at=, not both")
