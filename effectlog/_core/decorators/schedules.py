"""Validates ``every=`` and its options at decoration, so that a bad schedule fails early."""

from __future__ import annotations

import inspect
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any

from effectlog._base.inputs import visible
from effectlog.errors import ConfigurationError
from effectlog.store.commands import Schedule
from effectlog.store.rules.schedules import interval, next_tick, zone

_CHOICES: Mapping[str, tuple[str, ...]] = {"missed": ("last", "all", "none"), "overlap": ("queue", "skip")}
_MACROS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
"""Cron macros are stored as five-field expressions, which every build can read."""
_FIELDS = (
    ("minutes", 60, "hour"),
    ("hours", 24, "day"),
    ("days", 31, "month"),
    ("months", 12, "year"),
    ("days", 7, "week"),
)
_FIXED_ZONES = {
    "EST": "'America/New_York', or 'America/Panama' for a fixed offset",
    "MST": "'America/Denver', or 'America/Phoenix' for a fixed offset",
}


def schedule_of(
    task: str,
    signature: inspect.Signature,
    aliases: tuple[str, ...],
    events: Any,
    *,
    every: str | timedelta | None = None,
    timezone: str | None = None,
    missed: str | None = None,
    overlap: str | None = None,
) -> Schedule | None:
    """Return the task's schedule, or None if ``every=`` is not given.

    Raises ConfigurationError if the expression is invalid or never fires, if an option is invalid or
    inapplicable, if ``tick`` is not the task's only parameter, or if the task also subscribes to events.
    """
    chosen = {"missed": missed, "overlap": overlap}
    for option, word in chosen.items():
        if word is not None and word not in _CHOICES[option]:
            raise ConfigurationError(
                f"task {task}: {option}={word!r}; give {' or '.join(map(repr, _CHOICES[option]))}"
            )
    if every is None:
        for option, value in {"timezone": timezone, **chosen}.items():
            if value is not None:
                raise ConfigurationError(
                    f"task {task}: {option}= needs a schedule; give every= as well, as in every='30 2 * * *'"
                )
        return None
    if events is not None:
        raise ConfigurationError(
            f"task {task} has every= and on=, but one function can't take both a tick and an event's "
            "payload; declare two tasks that call the same function"
        )
    if list(signature.parameters) != ["tick"]:
        raise ConfigurationError(
            f"task {task} has every=, so its only parameter must be the time of the tick: 'def "
            f"{task.rpartition('.')[2]}(tick: datetime)'; its signature is {signature}"
        )
    where = _zone(task, every, timezone)
    return Schedule(
        task, _expression(task, every, where), where, missed or "last", overlap or "queue", aliases
    )


def _zone(task: str, every: Any, timezone: str | None) -> str:
    if timezone is None:
        return "UTC"
    if isinstance(every, timedelta):
        raise ConfigurationError(
            f"task {task}: every={every!r} is the same in all time zones, so it takes no timezone="
        )
    if not isinstance(timezone, str):
        raise ConfigurationError(f"task {task}: timezone={timezone!r}; give its name, as in 'Europe/Paris'")
    if instead := _FIXED_ZONES.get(visible(timezone).upper()):
        raise ConfigurationError(f"task {task}: timezone={timezone!r} has no summer time; write {instead}")
    return _stored_zone(visible(timezone))


def _stored_zone(name: str) -> str:
    """Return the zone name in its canonical letter case, which every machine and build recognises."""
    if name.upper() == "UTC":
        return "UTC"
    with suppress(ConfigurationError):
        if name not in (name.lower(), name.upper()):  # Some file systems are case-insensitive.
            zone(name)
            return name
    from zoneinfo import available_timezones  # noqa: PLC0415 - most tasks have no schedule

    return next((known for known in available_timezones() if known.lower() == name.lower()), name)


def _expression(task: str, every: Any, timezone: str) -> str:
    """Return the stored form of the schedule expression, after checking that it has a next tick."""
    if isinstance(every, timedelta):
        seconds = every.total_seconds()
        if seconds < 1 or seconds % 1:
            raise ConfigurationError(f"task {task}: every={every!r}; give whole seconds, one at least")
        every = interval(int(seconds))
    elif not isinstance(every, str) or every.startswith("every"):
        raise ConfigurationError(
            f"task {task}: every={every!r}; give five fields of cron, as in '30 2 * * *', or a timedelta"
        )
    every = _MACROS.get(visible(every).lower(), every)
    try:
        next_tick(every, timezone, time.time())
    except ConfigurationError as error:
        raise ConfigurationError(f"task {task}: every=: {error}") from error
    _check_steps(task, every)
    return str(every)


def _check_steps(task: str, expression: str) -> None:
    """Refuse a step that is longer than its field, because cron restarts its count in each period."""
    for field, (unit, count, period) in zip(expression.split(), _FIELDS, strict=False):
        for step in map(int, re.findall(r"/(\d+)", field)):
            if step > count:
                meant = f"days={step * 30}" if unit == "months" else f"{unit}={step}"
                raise ConfigurationError(
                    f"task {task}: every={expression!r} runs every {period}, not every {step} {unit}. "
                    f"For that interval, write every=timedelta({meant}) without timezone=. To keep its "
                    f"times, write /{count} for /{step}"
                )
