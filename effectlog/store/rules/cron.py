"""When a schedule ticks, and which of its ticks are made up for once they are found late. Pure.

Cron expressions are read as Debian's cron reads them, in the schedule's time zone. A time that a clock
change leaves out comes right after the gap, and one that comes twice counts once; only wildcards (``*/30``)
follow the clock on the wall. An interval ticks at its multiples since the epoch, so that all workers agree.
"""

from __future__ import annotations

import itertools
from datetime import UTC, datetime, tzinfo
from typing import TYPE_CHECKING, NamedTuple

from effectlog.errors import ConfigurationError
from effectlog.store.rules.parking import FOREVER

if TYPE_CHECKING:
    from collections.abc import Iterator

    from effectlog.store.rows import ScheduleRow

MISSED_AFTER = 60.0
"""Seconds after which a tick that nobody has made a run for counts as missed."""
MOST = 100
"""Ticks that are made up for at a time."""
_FIELDS = 5
_FIRST_LOOK, _LONGER = 3600.0, 4


class Due(NamedTuple):
    """What is to be done about a schedule: the ticks to make runs for, the last decided one, and the next."""

    ticks: tuple[float, ...]
    last_at: float
    next_at: float


def interval(seconds: int) -> str:
    """The expression of a schedule that ticks every so many seconds."""
    return f"every {seconds} s"


def zone(name: str) -> tzinfo:
    """The time zone of this name. Raises ConfigurationError if this machine doesn't know it."""
    from zoneinfo import ZoneInfo  # noqa: PLC0415 - most tasks have no schedule

    if name == "UTC":
        return UTC
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError) as error:
        raise ConfigurationError(
            f"timezone={name!r} is not known here; give a name such as 'Europe/Paris' (the package tzdata "
            "brings them where the system has none)"
        ) from error


def ticks_after(expression: str, timezone: str, after: float) -> Iterator[float]:
    """The times at which a schedule ticks, from the first one later than ``after`` on.

    Raises ConfigurationError for an expression that can't be read, or that never comes true.
    """
    if expression.startswith("every "):
        step = int(expression.split()[1])
        return (float(number * step) for number in itertools.count(int(after // step) + 1))
    return _cron_ticks(expression, zone(timezone), after)


def _cron_ticks(expression: str, where: tzinfo, after: float) -> Iterator[float]:
    from cronsim import CronSim, CronSimError  # noqa: PLC0415 - most tasks have no schedule

    if len(expression.split()) != _FIELDS:
        raise ConfigurationError(
            f"{expression!r} is no cron expression; give five fields (minute, hour, day of the month, month, "
            "day of the week) as in '30 2 * * *', a name such as '@daily', or a timedelta"
        )
    try:
        found = CronSim(expression, datetime.fromtimestamp(after, where))
        first = next(found, None)
    except CronSimError as error:
        raise ConfigurationError(f"{expression!r} can't be read as a cron expression: {error}") from error
    if first is None:
        raise ConfigurationError(f"{expression!r} never comes true, so its task would never run")
    # Within a doubled hour it begins with the first of the two, which may be over.
    return (at for tick in itertools.chain((first,), found) if (at := tick.timestamp()) > after)


def next_tick(expression: str, timezone: str, after: float) -> float:
    """The first tick later than ``after``. Raises as ``ticks_after``."""
    return next(ticks_after(expression, timezone, after), FOREVER)


def due_ticks(schedule: ScheduleRow, now: float) -> Due | None:
    """What is to be done about a schedule now; None before its next tick, and while it is paused.

    Ticks that come within a minute are made one by one. Where one is older, nobody was there to make it, and
    ``missed`` says what follows: one run of the newest tick, runs of the newest hundred, or none of those
    that are late. With ``overlap="skip"`` there is room for one run, that of the newest.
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
    """Whether the next tick is later than the schedule says: a clock ran ahead, and was set back since."""
    try:
        return schedule.next_at > next_tick(schedule.expression, schedule.timezone, now + MISSED_AFTER)
    except ConfigurationError:  # Who declared it can read it, and this machine can't.
        return False


def _newest(schedule: ScheduleRow, now: float) -> list[float]:
    """The newest ``MOST`` ticks from the next one up to now, without counting through years of them."""
    span = _FIRST_LOOK
    while True:
        first = max(schedule.next_at, now - span)
        later = ticks_after(schedule.expression, schedule.timezone, first - 1)
        found = [tick for tick in itertools.takewhile(lambda tick: tick <= now, later) if tick >= first]
        if len(found) >= MOST or first == schedule.next_at:
            return found[-MOST:]
        span *= _LONGER
