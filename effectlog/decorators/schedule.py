"""``every=`` and its options at decoration: refused here, so that no schedule fails in the night."""

from __future__ import annotations

import re
import time
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from effectlog.errors import ConfigurationError
from effectlog.inputs.text import visible
from effectlog.store.commands import Schedule
from effectlog.store.rules.cron import interval, next_tick, zone
from effectlog.user_warnings import warn_caller

if TYPE_CHECKING:
    import inspect
    from collections.abc import Mapping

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
"""Stored as their five fields, which every build reads."""
_FIELDS = (
    ("minutes", 60, "hour"),
    ("hours", 24, "day"),
    ("days", 31, "month"),
    ("months", 12, "year"),
    ("days", 7, "week"),
)
_FIXED_ZONES = {
    "EST": "'America/New_York', or 'America/Panama' for none",
    "MST": "'America/Denver', or 'America/Phoenix' for none",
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
    """The declared schedule of a task; None without ``every=``.

    Raises ConfigurationError for an expression that can't be read or never comes true, an unknown time zone
    or word, options that mean nothing, a task that doesn't take just its tick, and one that events run too.
    """
    chosen = {"missed": missed, "overlap": overlap}
    for option, word in chosen.items():
        if word is not None and word not in _CHOICES[option]:
            raise ConfigurationError(
                f"task {task}: {option}={word!r}; give {' or '.join(map(repr, _CHOICES[option]))}"
            )
    if every is None:
        _refuse_without_every(task, {"timezone": timezone, **chosen})
        return None
    if events is not None:
        raise ConfigurationError(
            f"task {task} has every= and on=, and one function can't take both a tick and an event's payload; "
            "declare a task for each, which call the same function"
        )
    if list(signature.parameters) != ["tick"]:
        raise ConfigurationError(
            f"task {task} has every=, so it takes the time of its tick and nothing else: 'def "
            f"{task.rpartition('.')[2]}(tick: datetime)'; its signature is {signature}"
        )
    where = _zone(task, every, timezone)
    return Schedule(
        task, _expression(task, every, where), where, missed or "last", overlap or "queue", aliases
    )


def _refuse_without_every(task: str, given: Mapping[str, Any]) -> None:
    for option, value in given.items():
        if value is not None:
            raise ConfigurationError(
                f"task {task}: {option}= is about a schedule; give every= as well, as in every='30 2 * * *'"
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
    name = _stored_zone(visible(timezone))
    if name in _FIXED_ZONES:
        warn_caller(
            f"task {task}: timezone={timezone!r} has no summer time, so in summer the task runs an hour late "
            f"by the local clock; write {_FIXED_ZONES[name]}",
            {},
        )
    return name


def _stored_zone(name: str) -> str:
    """The zone's name in the case in which every machine and every build knows it."""
    if name.upper() in ("UTC", *_FIXED_ZONES):
        return name.upper()
    with suppress(ConfigurationError):
        if name not in (name.lower(), name.upper()):  # Some file systems find a zone in any case.
            zone(name)
            return name
    from zoneinfo import available_timezones  # noqa: PLC0415 - most tasks have no schedule

    return next((known for known in available_timezones() if known.lower() == name.lower()), name)


def _expression(task: str, every: Any, timezone: str) -> str:
    """The expression as it is stored, tried once."""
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
    _warn_of_long_steps(task, every)
    return str(every)


def _warn_of_long_steps(task: str, expression: str) -> None:
    for field, (unit, count, period) in zip(expression.split(), _FIELDS, strict=False):
        for step in map(int, re.findall(r"/(\d+)", field)):
            if step > count:
                meant = f"days={step * 30}" if unit == "months" else f"{unit}={step}"
                warn_caller(
                    f"task {task}: every={expression!r} runs every {period}, not every {step} {unit}, because "
                    f"cron counts anew in each {period}; for an interval write every=timedelta({meant})",
                    {},
                )
