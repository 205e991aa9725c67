"""Danger: a schedule is deployed that never runs, or fails in the first night."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

import pytest

from effectlog import ConfigurationError, durable_task

REFUSED: dict[str, tuple[dict[str, Any], str]] = {
    "no cron": ({"every": "nightly"}, "five fields"),
    "a macro without a time": ({"every": "@reboot"}, "five fields"),
    "seconds": ({"every": "0 30 2 * * *"}, "five fields"),
    "a wrong field": ({"every": "61 2 * * *"}, "Bad minute"),
    "never": ({"every": "0 0 31 4 *"}, "can't be read|never comes true"),
    "never, by weekday": ({"every": "0 0 30 2 *"}, "can't be read|never comes true"),
    "a number": ({"every": 300}, "or a timedelta"),
    "our own words": ({"every": "every 5 s"}, "or a timedelta"),
    "no time": ({"every": timedelta(0)}, "whole seconds"),
    "a part of a second": ({"every": timedelta(seconds=1.5)}, "whole seconds"),
    "an unknown zone": ({"every": "0 2 * * *", "timezone": "Europe/Pari"}, "Europe/Pari.* is not known"),
    "a folder of zones": ({"every": "0 2 * * *", "timezone": "Europe"}, "'Europe' is not known"),
    "a zone of an interval": ({"every": timedelta(hours=1), "timezone": "UTC"}, "takes no timezone="),
    "a wrong word": ({"every": "0 2 * * *", "missed": "first"}, "'last' or 'all' or 'none'"),
    "another wrong word": ({"every": "0 2 * * *", "overlap": "kill"}, "'queue' or 'skip'"),
    "no schedule": ({"overlap": "skip"}, "give every= as well"),
    "an event": ({"every": "0 2 * * *", "on": "order.placed"}, "every= and on="),
    "another library's word": ({"cron": "0 2 * * *"}, "it has .*every="),
}


@pytest.mark.parametrize("case", REFUSED)
def test_it_is_refused_where_it_is_written(case: str) -> None:
    options, words = REFUSED[case]
    with pytest.raises(ConfigurationError, match=words) as refused:

        @durable_task(name="refused", **options)
        def report(tick: datetime) -> None: ...

    assert "refused" in str(refused.value) or "report" in str(refused.value), "it does not say which task"


def test_a_task_that_takes_something_else_is_refused() -> None:
    def nothing() -> None: ...
    def another(day: datetime) -> None: ...
    def more(tick: datetime, region: str) -> None: ...

    for function in (nothing, another, more):
        with pytest.raises(ConfigurationError, match=r"def \w+\(tick: datetime\)"):
            durable_task(every="0 2 * * *")(function)


def declared(every: str, timezone: str | None = None) -> Any:
    @durable_task(name="spelled", every=every, timezone=timezone)
    def report(tick: datetime) -> None: ...

    return report


@pytest.mark.parametrize(
    ("every", "timezone", "words"),
    [
        ("*/90 * * * *", None, r"every hour, not every 90 minutes.*timedelta\(minutes=90\)"),
        ("0 */36 * * *", None, "every day, not every 36 hours.*write /24 for /36"),
        ("0 9 * * *", " mst", "no summer time.*America/Denver"),
        ("0 9 * * *", "EST", "no summer time.*America/New_York"),
    ],
)
def test_one_that_runs_at_other_times_than_it_seems_is_refused(every, timezone, words) -> None:
    with pytest.raises(ConfigurationError, match=words):
        declared(every, timezone)


@pytest.mark.parametrize(
    ("every", "timezone", "first"),
    [
        ("@daily", "utc", "2030-01-06T00:00Z"),
        ("@Monthly", "europe/paris", "2030-01-31T23:00Z"),
        ("0 9 * * mon-Fri", None, "2030-01-07T09:00Z"),
        ("*/60 * * * *", None, "2030-01-05T13:00Z"),
    ],
)
async def test_ordinary_spellings_are_taken(days, every, timezone, first) -> None:
    days.set(datetime.fromisoformat("2030-01-05T12:30Z"))
    assert (await days.work(declared(every, timezone))).next_at == datetime.fromisoformat(first)
