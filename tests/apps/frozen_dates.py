"""Compares dates in and after a freeze. With the argument ``inside``, effectlog is imported during it."""

import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime
from zoneinfo import ZoneInfo

from freezegun import freeze_time
from pydantic import BaseModel

MOMENTS = dict[str, list[datetime]]


@dataclass
class Invoice:
    due: date


class Payment(BaseModel):
    at: datetime


def stored():
    from effectlog import EffectLog, durable_task
    from effectlog.codec import JsonCodec, convert, fingerprint

    @durable_task(key="{value}/{value!r}")
    def echo(value):
        return value

    day, at = date(2020, 1, 2), datetime(2020, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)
    assert (
        convert("2020-01-02", date)
        == convert(day, date)
        == convert(day, Invoice.__annotations__["due"])
        == day
    )
    assert convert(["2020-01-02T00:00:00Z"], list[datetime | None]) == [datetime(2020, 1, 2, tzinfo=UTC)]
    assert convert({"due": day}, Invoice) == Invoice(day)
    assert convert({"at": [at]}, MOMENTS)["at"][0].fold == 1
    values = [day, at, at.replace(tzinfo=None), {day: [at]}, Invoice(day), Payment(at=at), ["FakeDate(1)"]]
    with EffectLog(":memory:") as log:
        assert [echo(value) for value in values] == values
        keys = sorted(run.idempotency_key for run in log.sync.list_runs())
    assert "FakeDate(1)" in str(keys)
    return keys, [(JsonCodec().encode(value), fingerprint(value)) for value in values]


if __name__ == "__main__":
    if sys.argv[1] != "inside":
        stored()
    with freeze_time("2020-01-01"):
        frozen = stored()
    assert frozen == stored(), frozen
