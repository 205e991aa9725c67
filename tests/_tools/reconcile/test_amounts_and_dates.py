"""Danger: an amount or a date in an export is read as something that its writer did not mean."""

from datetime import UTC, date, datetime
from decimal import Decimal

from hypothesis import given
from hypothesis import strategies as st

from effectlog._tools.reconcile.amounts_and_dates import amounts, dates


@given(
    st.integers(0, 10**14),
    st.sampled_from([(".", ","), (",", "."), (".", "'"), (",", " "), (",", ""), (".", "")]),
    st.sampled_from(
        [
            "{}",
            "+{}",
            "{} €",
            "US${}",
            "Fr. {}",
            "{} CR",
            "-{}",
            "{}-",
            "({})",
            "-€{}",
            "EUR \u2212{}",
            "{} S",
        ]
    ),
)
def test_an_amount_with_cents_has_one_value(cents, marks, form):
    number = Decimal(cents).scaleb(-2)
    cell = form.format(f"{number:,}".translate({ord("."): marks[0], ord(","): marks[1]}))
    negative = bool(set(form) & set("-(\u2212")) or form.endswith(" S")
    assert amounts(cell) == {marks[0]: -number if negative else number}


def test_what_may_be_two_amounts_or_none():
    assert amounts("5.000") == {".": 5, ",": 5000}
    assert amounts("SFr. 5.-") == {".": 5}
    assert amounts("0.500") == {".": Decimal("0.5")}
    assert amounts("1,23,456") == {".": 123_456}
    for cell in (
        "",
        "NaN",
        "Infinity",
        "1e400",
        "1_999",
        "٣",
        "1,2,3",
        "12 05",
        "-5-",
        "5k",
        "02.11.2026",
        "9" * 99,
    ):
        assert amounts(cell) == {}, cell


def test_a_date_that_shows_its_order_has_one_value():
    for cell in (
        "2026-11-02",
        "20261102",
        "2026/11/2",
        "2.11.2026",
        "02.11.26",
        "02-Nov-26",
        "02NOV2026",
        "2. November 2026",
        "Monday, November 2nd, 2026",
        "2 de noviembre de 2026",
    ):
        assert set(dates(cell).values()) == {date(2026, 11, 2)}, cell
    assert dates("31/10/2026 1:05 PM UTC") == {"dmy": datetime(2026, 10, 31, 13, 5, tzinfo=UTC)}
