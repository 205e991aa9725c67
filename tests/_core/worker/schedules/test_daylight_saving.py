"""Danger: in the night in which clocks are changed, a nightly task doesn't run, or runs twice."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone
from itertools import islice, takewhile

import pytest
from support.clock_changes import CHANGES, Change

from effectlog.store.rows import ScheduleRow
from effectlog.store.rules.schedules import due_ticks, next_tick, ticks_after

DAY, HOUR = 86_400.0, 3600.0
LONGER = [change for change in CHANGES if change.after < change.before]
SHORTER = [change for change in CHANGES if change.after > change.before]


def wall(at: float, offset: int) -> datetime:
    """What the clocks on the wall show."""
    return datetime.fromtimestamp(at, timezone(timedelta(seconds=offset)))


def at_this_time(moment: datetime) -> str:
    return f"{moment.minute} {moment.hour} * * *"


def ticks(expression: str, change: Change, first: float, last: float) -> list[float]:
    """Each tick found anew from the one before, as workers do."""
    found, at = [], first
    while (at := next_tick(expression, change.zone, at)) <= last:
        found.append(at)
    assert found == list(takewhile(lambda tick: tick <= last, ticks_after(expression, change.zone, first)))
    return found


def test_the_table_has_every_kind_of_night() -> None:
    assert len({change.zone for change in CHANGES}) == 10
    assert len(SHORTER) > 90
    assert len(LONGER) > 90
    assert {abs(change.after - change.before) / HOUR for change in CHANGES} == {0.5, 1.0, 2.0}


@pytest.mark.parametrize("zone", sorted({change.zone for change in CHANGES}))
def test_a_time_that_is_left_out_comes_right_after_the_gap(zone: str) -> None:
    for change in [change for change in SHORTER if change.zone == zone]:
        gap = change.after - change.before
        left_out = wall(change.at + gap / 2, change.before)
        found = ticks(at_this_time(left_out), change, change.at - DAY, change.at + 1.5 * DAY)
        after = change.at + DAY + gap / 2 - gap
        assert found == [change.at - DAY + gap / 2, change.at, after], (change, left_out)


@pytest.mark.parametrize("zone", sorted({change.zone for change in CHANGES}))
def test_a_time_that_comes_twice_counts_once(zone: str) -> None:
    for change in [change for change in LONGER if change.zone == zone]:
        doubled = change.before - change.after
        first = change.at - doubled / 2
        found = ticks(at_this_time(wall(first, change.before)), change, change.at - DAY, change.at + DAY)
        assert found == [first], (change, found)
        # Whoever looks within the second of the two hours must not find the first again.
        late = [change.at + minutes * 60 for minutes in range(0, doubled // 60, 10)]
        expression = at_this_time(wall(first, change.before))
        assert {next_tick(expression, zone, now) for now in late} == {first + DAY + doubled}


def test_a_wildcard_follows_the_clock_on_the_wall() -> None:
    for change in CHANGES:
        quarters = ticks("*/15 * * * *", change, change.at - 2 * HOUR, change.at + 2 * HOUR)
        assert quarters == [change.at - 2 * HOUR + 900 * number for number in range(1, 17)], change
        hour = wall(change.at - 60, change.before).hour
        shown = [
            at for at in quarters if wall(at, change.before if at < change.at else change.after).hour == hour
        ]
        assert ticks(f"*/15 {hour} * * *", change, change.at - 2 * HOUR, change.at + 2 * HOUR) == shown


def test_a_worker_that_comes_late_in_the_long_night_makes_one_run() -> None:
    for change in LONGER:
        first = change.at - (change.before - change.after) / 2
        schedule = ScheduleRow(
            "t", at_this_time(wall(first, change.before)), change.zone, "all", "queue", first
        )
        due = due_ticks(schedule, change.at + 60)
        assert due is not None
        assert due.ticks == (first,)
        assert due.next_at > change.at + HOUR


def test_an_interval_knows_no_clock_changes() -> None:
    noon = datetime(2026, 3, 29, tzinfo=UTC).timestamp()
    assert list(islice(ticks_after("every 300 s", "UTC", noon), 3)) == [noon + 300, noon + 600, noon + 900]
    assert next_tick("every 300 s", "UTC", noon - 1) == noon
