"""Danger: a time, a duration or JSON is read as something that its writer did not mean."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any

import msgspec
import pydantic
import pytest

from effectlog import ConfigurationError
from effectlog._tools.operator.parsing import read_duration, read_json, read_moment
from effectlog.codec.convert import convert_written

NOW = datetime(2026, 11, 2, 12, 10, tzinfo=UTC)


def test_times_are_read():
    clocks = (
        "T10:10",
        " 10:10:00",
        "t10:10z",
        " 10:10 UTC",
        "T15:40+05:30",
        " 11:10:00 +0100",
        " 9:10-01",
        "T10:10:00,000Z\r",
    )
    for text in (
        *(f"2026-11-02{clock}" for clock in clocks),
        "20261102T1010Z",
        "2026-W45-1T10:10",
        "2h",
        "2 hours ago",
    ):
        assert read_moment(text, NOW)[0] == datetime(2026, 11, 2, 10, 10, tzinfo=UTC), text
    assert read_moment("2026-11-02", NOW)[0] == datetime(2026, 11, 2, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "cause"),
    {
        "2026-11-02T10.10": "need colons",
        "2026-11-02T10:10.30": "need colons",
        "2026-11-02T10:10+05.30": "an offset needs a colon",
        "2026-11-02T103+01:00": "two digits each",
        "2026-11-02+10:00": "no time of day",
        "1799010100000": "since 1970",
        "1799010100": "since 1970",
        "02.11.2026": "order day and month",
        "2026-11-02 10:10 CET": "give its offset",
        "2026-11-02T10:10+01:00Z": "write it as",
        "2026-02-30": "write it as",
        "6ms": "write it as",
        "1.000d": "decimals or thousands",
        "2026-11-02_14-15": "need colons",
        "01021012": "no unit",
        "6M": "give days",
        "P6M": "give days",
        "6m2d": "write it as",
        "1h30": "write it as",
        "PT": "write it as",
        "1,500s": "a comma",
        "30": "no unit",
    }.items(),
)
def test_other_times_are_refused_with_their_cause(text, cause):
    with pytest.raises(ConfigurationError, match=cause):
        read_moment(text, NOW)


def test_durations_are_read():
    seconds = {
        "2 days": 172_800,
        "1h30m": 5400,
        "1 Hour 30 min": 5400,
        "90 s": 90,
        "2min": 120,
        "6m": 360,
        "PT90S": 90,
        "P1DT1M": 86_460,
    }
    assert {text: read_duration(text) / timedelta(seconds=1) for text in seconds} == seconds


@dataclass
class Plain:
    price: Decimal | None
    weight: float
    more: Any


class Renamed(msgspec.Struct, rename="camel"):
    net_price: Decimal


def in_cents(value):
    return value if isinstance(value, Decimal) else Decimal(str(value)) / 100


class Model(pydantic.BaseModel):
    price: Decimal = pydantic.Field(alias="Price")


@pytest.mark.parametrize(
    ("text", "declared", "expected"),
    [
        ("12345678901234567.890", Decimal, Decimal("12345678901234567.890")),
        (
            '[{"price": 1.50, "weight": 1.50, "more": [1.50]}]',
            list[Plain],
            [Plain(Decimal("1.50"), 1.5, [1.5])],
        ),
        ('{"1": [1.50, 2.50]}', dict[int, tuple[float, Decimal]], {1: (1.5, Decimal("2.50"))}),
        ("1990.00", Annotated[Decimal, pydantic.BeforeValidator(in_cents)] | Model, Decimal("19.9")),
        ('{"netPrice": 1.50}', Renamed, Renamed(Decimal("1.50"))),
        ('{"Price": 1.50}', Model, Model(Price=Decimal("1.50"))),
    ],
)
def test_a_number_keeps_its_digits_for_a_decimal_alone(text, declared, expected):
    assert repr(convert_written(read_json(text, "it", finite=True, advice=""), declared)) == repr(expected)
