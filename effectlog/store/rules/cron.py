"""Computes a schedule's ticks and decides which missed ticks get a run.

Expressions follow Debian's cron, in the schedule's time zone. A time skipped by a clock change ticks right
after the gap, and a repeated time ticks once. Only wildcards (``*/30``) follow the wall clock through a
change. An interval ticks at its multiples since the epoch, so that all workers agree.
"""

from __future__ import annotations

import itertools
from datetime import UTC, datetime, tzinfo
from typing import TYPE_CHECKING, NamedTuple

from effectlog.errors import ConfigurationError
from effectlog.store.rules.waiting import FOREVER

if TYPE_CHECKING:
    from collections.abc import Iterator

    from effectlog.store.rows import ScheduleRow

MISSED_AFTER = 60.0
"""Seconds after which a tick without a run counts as missed."""
MOST = 100
"""The maximum number of missed ticks that get runs at once."""
_FIELDS = 5
_FIRST_LOOK, _LONGER = 3600.0, 4


class Due(NamedTuple):
    """The ticks that need runs, and the times of the last processed tick and the next tick."""

    ticks: tuple[float, ...]
    last_at: float
    next_at: float


def interval(seconds: int) -> str:
    return f"every {seconds} s"


def zone(name: str) -> tzinfo:
    """Return the named time zone. Raises ConfigurationError if this machine doesn't know it."""
    from zoneinfo import ZoneInfo  # noqa: PLC0415 - most tasks have no schedule

    if name == "UTC":
        return UTC
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError) as error:
        raise ConfigurationError(
            f"timezone={name!r} is not known here; give a name such as 'Europe/Paris' (install tzdata if "
            "the system has no time zone database)"
        ) from error


def ticks_after(expression: str, timezone: str, after: float) -> Iterator[float]:
    """Return an iterator over the schedule's tick times later than ``after``.

    Raises ConfigurationError if the expression is invalid or never matches.
    """
    if expression.startswith("every "):
        step = int(expression.split()[1])
        return (float(number * step) for number in itertools.count(int(after // step) + 1))
    return _cron_ticks(expression, zone(timezone), after)


def _cron_ticks(expression: str, where: tzinfo, after: float) -> Iterator[float]:
    from cronsim import CronSim, CronSimError  # noqa: PLC0415 - most tasks have no schedule

    if len(expression.split()) != _FIELDS:
        raise ConfigurationError(
            f"{expression!r} is not a cron expression; give five fields (minute, hour, day of the month, "
            "month, day of the week) as in '30 2 * * *', a name such as '@daily', or a timedelta"
        )
    try:
        found = CronSim(expression, datetime.fromtimestamp(after, where))
        first = next(found, None)
    except CronSimError as error:
        raise ConfigurationError(f"{expression!r} can't be read as a cron expression: {error}") from error
    if first is None:
        raise ConfigurationError(f"{expression!r} never comes true, so its task would never run")
    # In a repeated hour, CronSim starts with the first occurrence, which may be in the past.
    return (at for tick in itertools.chain((first,), found) if (at := tick.timestamp()) > after)


def next_tick(expression: str, timezone: str, after: float) -> float:
    return next(ticks_after(expression, timezone, after), FOREVER)


def due_ticks(schedule: ScheduleRow, now: float) -> Due | None:
    """Return the schedule's due ticks, or None if it is paused or its next tick is in the future.

    Normally each tick gets a run. If a tick is over a minute old, ``missed`` selects which ticks get runs:
    the newest one, the newest hundred, or only those under a minute old. With ``overlap="skip"``, only the
    newest selected tick gets a run.
    """
    if schedule.paused or schedule.next_at > now:
        return None
    found = _newest(schedule, now)
    in_time = [tick for tick in found if tick >= now - MISSED_AFTER]
    wanted = found
    if schedule.missed == "none":
        wanted = in_time
    elif schedule.missed == "last" and len(in_time) < len(found):
        wanted = found[-1:]
    if schedule.overlap == "skip":
        wanted = wanted[-1:]
    last_at = found[-1] if found else schedule.next_at
    next_at = next_tick(schedule.expression, schedule.timezone, max(now, last_at))
    return Due(tuple(wanted), last_at, next_at)


def is_ahead(schedule: ScheduleRow, now: float) -> bool:
    """Whether the stored next tick is too far ahead, because a fast clock has since been set back."""
    try:
        return schedule.next_at > next_tick(schedule.expression, schedule.timezone, now + MISSED_AFTER)
    except ConfigurationError:  # The worker that declared the schedule can parse it; this one can't.
        return False


def _newest(schedule: ScheduleRow, now: float) -> list[float]:
    """Return the latest ``MOST`` due ticks, without iterating over years of older ones."""
    span = _FIRST_LOOK
    while True:
        first = max(schedule.next_at, now - span)
        later = ticks_after(schedule.expression, schedule.timezone, first - 1)
        found = [tick for tick in itertools.takewhile(lambda tick: tick <= now, later) if tick >= first]
        if len(found) >= MOST or first == schedule.next_at:
            return found[-MOST:]
        span *= _LONGER
