"""Danger: after a night without workers a report is missing, or is made a hundred times."""

from __future__ import annotations

import logging
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from _core.worker.schedules.conftest import Days

from effectlog import RunState, durable_task, effect

PARIS = ZoneInfo("Europe/Paris")
ran: list[datetime] = []


@pytest.fixture(autouse=True)
def _nothing_ran() -> None:
    ran.clear()


def hourly(missed: Any, overlap: Any = "queue", every: str = "0 * * * *") -> Any:
    @durable_task(name=f"hourly, {missed}, {overlap}", every=every, missed=missed, overlap=overlap)
    async def report(tick: datetime) -> None:
        ran.append(tick)

    return report


def at(hour: float, day: int = 1) -> datetime:
    return datetime(2027, 3, day, tzinfo=UTC) + timedelta(hours=hour)


async def test_the_task_gets_the_time_of_its_tick_in_its_zone(days: Days) -> None:
    @durable_task(name="nightly in Paris", every="30 2 * * *", timezone="Europe/Paris")
    async def nightly(tick: datetime) -> None:
        ran.append(tick)

    days.set(at(0))
    first = await days.work(nightly)
    assert (ran, first.last_at) == ([], None), "the first tick is the next one, not one of the past"
    days.set(at(1.5 + 0.01))
    after = await days.work(nightly)
    assert ran == [datetime(2027, 3, 1, 2, 30, tzinfo=PARIS)]
    assert ran[0].tzinfo == PARIS
    assert after.next_at == datetime(2027, 3, 2, 2, 30, tzinfo=PARIS)
    assert (after.last_at, after.last_state) == (ran[0], RunState.SUCCEEDED)
    (run,) = await days.log.list_runs()
    assert (run.id, run.idempotency_key) == (after.last_run, "tick:2027-03-01T01:30:00Z")


@pytest.mark.parametrize(("missed", "made"), [("last", [9]), ("all", [*range(1, 10)]), ("none", [])])
async def test_what_follows_a_night_without_workers(days: Days, missed: str, made: list[int]) -> None:
    report = hourly(missed)
    days.set(at(0.5))
    await days.work(report)
    days.set(at(9.5))
    schedule = await days.work(report)
    assert sorted(ran) == [at(hour) for hour in made]
    assert (schedule.last_at, schedule.next_at) == (at(9), at(10))


@pytest.mark.parametrize(("missed", "made"), [("last", [3]), ("all", [1, 2, 3]), ("none", [3])])
async def test_a_tick_of_this_minute_is_not_late(days: Days, missed: str, made: list[int]) -> None:
    report = hourly(missed)
    days.set(at(0.5))
    await days.work(report)
    days.set(at(3) + timedelta(seconds=50))
    await days.work(report)
    assert sorted(ran) == [at(hour) for hour in made]


async def test_after_months_no_more_than_a_hundred_are_made_up_for(
    days: Days, caplog: pytest.LogCaptureFixture
) -> None:
    report = hourly("all")
    days.set(at(0.5))
    await days.work(report)
    days.set(at(0.5, 31))
    with caplog.at_level(logging.WARNING, "effectlog"):
        await days.work(report)
    assert sorted(ran) == [at(0, 31) - timedelta(hours=number) for number in reversed(range(100))]
    assert "runs that make up for it: 100" in caplog.text


@effect(key="print", in_doubt="hold")
async def jams() -> None:
    raise OSError("the printer went away")


async def test_a_held_run_skips_ticks_and_they_are_told(days: Days, caplog: pytest.LogCaptureFixture) -> None:
    @durable_task(name="prints, skipping", every="0 * * * *", overlap="skip")
    async def prints(tick: datetime) -> None:
        ran.append(tick)
        await jams()

    days.set(at(0.5))
    await days.work(prints)
    for hour in (1, 2, 3):
        days.set(at(hour) + timedelta(seconds=5))
        schedule = await days.work(prints)
    assert ran == [at(1)]
    assert (schedule.last_state, schedule.skipped, schedule.next_at) == (RunState.HELD, 2, at(4))
    assert f"run {schedule.last_run} of an earlier one is not over" in caplog.text


async def test_overlap_skip_runs_only_the_newest_missed_tick(days: Days) -> None:
    report = hourly("all", "skip")
    days.set(at(0.5))
    await days.work(report)
    days.set(at(5.5))
    await days.work(report)
    assert ran == [at(5)]


def test_runs_that_queue_go_one_after_the_other() -> None:
    assert hourly("all").spec.concurrency == 1
    assert hourly("all", "skip").spec.concurrency is None
    with_limit = durable_task(every="0 * * * *", concurrency=3, name="hourly, three at a time")(hourly_body)
    assert with_limit.spec.concurrency == 3


def hourly_body(tick: datetime) -> None:
    ran.append(tick)


async def test_a_clock_that_is_set_back_repeats_no_tick(days: Days) -> None:
    report = hourly("all")
    days.set(at(0.5))
    await days.work(report)
    days.set(at(2.1))
    await days.work(report)
    days.set(at(0.9))
    await days.work(report)
    days.set(at(3.1))
    await days.work(report)
    assert sorted(ran) == [at(1), at(2), at(3)]


async def test_a_clock_that_ran_ahead_is_mended_by_resume(days: Days) -> None:
    report = hourly("last")
    days.set(at(0.5))
    await days.work(report)
    days.set(at(0) + timedelta(days=3650))
    await days.work(report)
    days.set(at(1.5))
    ahead = await days.work(report)
    assert ahead.next_at > at(0) + timedelta(days=3649), (
        "the schedule has moved into the future with the clock"
    )
    await days.log.resume(report)
    days.set(at(2.1))
    await days.work(report)
    assert ran[1:] == [at(2)]


async def test_a_changed_expression_goes_on_from_now(days: Days) -> None:
    days.set(at(0.5))
    await days.work(hourly("all"))
    days.set(at(3.1))  # Nobody worked; then another release opens.
    assert (await days.work(hourly("all", every="*/20 * * * *"))).next_at == at(3) + timedelta(minutes=20)
    assert ran == []
