"""Reads the amounts and dates in an export's cells, in each way that their writer may have meant."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import date
from decimal import Decimal

from effectlog._tools.operator.parsing import DASHES, iso_time

# --- Amounts ------------------------------------------------------------------------------------------------

DECIMAL_MARKS = (".", ",")

_CURRENCY = re.compile(
    r"[A-Z]{0,3}[$£¥฿\u20a0-\u20c0]|(?<![^\W\d])(?:[A-Z]{3}|(?i:euro?|usd|gbp|chf|kr\.?|s?fr\.?|zł|kč|ft))"
)
_CURRENCY_CODES = {"€": "EUR", "EURO": "EUR", "£": "GBP", "US$": "USD"}
_NO_CENTS = re.compile(f"(?<=[0-9][.,])[{DASHES}]{{1,2}}")
_AROUND = re.compile(r"([^0-9]*?)((?:(?<![a-z])[.,])?[0-9](?:[0-9.,'\u2019 \u2009]{0,40}[0-9])?)([^0-9]*)")
# Sign patterns, where # is the number. Bank statements mark a debit with D, or S for the German "Soll".
_POSITIVE = {"#", "+#", "#+", "#C", "#CR", "#H"}
_NEGATIVE = {"(#)", "#D", "#DB", "#DR", "#S", *(form for dash in DASHES for form in (f"{dash}#", f"#{dash}"))}
_AMOUNTS = {
    mark: re.compile(
        rf"""(?P<whole> \d* | [1-9]\d{{0,2}} (?P<by>[{other}'\u2019 \u2009]) (\d{{3}}(?P=by))* \d{{3}}
                      | [1-9]\d? (,\d\d)+ ,\d{{3}} (?!,) )  # India groups in twos.
        ( [{mark}] (?P<fraction>\d+) )?""",
        re.VERBOSE,
    )
    for mark, other in (".,", ",.")
}


def amounts(cell: str) -> dict[str, Decimal]:
    """Return the cell's amount for each decimal mark that can parse it: ``5.000`` has two readings."""
    found = _AROUND.fullmatch(_NO_CENTS.sub("00", cell))
    if found is None:
        return {}
    around = _CURRENCY.sub("", f"{found[1]}#{found[3]}", count=2).replace(" ", "").upper()
    if around not in _POSITIVE and around not in _NEGATIVE:
        return {}
    sign = "-" if around in _NEGATIVE else ""
    return {
        mark: Decimal(f"{sign}0{re.sub('[^0-9]', '', number['whole'])}.{number['fraction'] or ''}")
        for mark, form in _AMOUNTS.items()
        if (number := form.fullmatch(found[2])) and mark not in number["whole"]
    }


def currency(cell: str) -> str | None:
    """Return the currency code next to an amount, or the symbol if several currencies share it."""
    found = [name.upper() for name in _CURRENCY.findall(cell)] if amounts(cell) else []
    return max((_CURRENCY_CODES.get(name, name) for name in found), key=len, default=None)


# --- Dates --------------------------------------------------------------------------------------------------

DATE_ORDERS = ("dmy", "mdy", "ymd")
_MONTHS = (
    "jan|jän|ene|gen",
    "feb|f[eé]v",
    "m[aä]r|mr[zt]|maa",
    "a[pvb]r",
    "ma[yig]|mei",
    "jun|juin|giu",
    "jul|juil|lug",
    "aug|ao[uû]|ago",
    "se[pt]",
    "o[cktu]t",
    "nov",
    "d[eéi][cz]",
)
"""Prefixes of the month names in English, German, French, Spanish, Italian, Portuguese and Dutch."""
_DATE = re.compile(
    r"""(?: [^\W\d]+ \.?,?[ ] )??
    (?P<date> ([0-9]{1,4}|[^\W\d]+) (?:st|nd|rd|th)? [-./, ]+ (?:de[ ])?
              ([0-9]{1,2}|[^\W\d]+) (?:st|nd|rd|th)? [-./, ]+ (?:de[ ])? ([0-9]{1,4}) )
    (?: (?:T|,?[ ]) (?P<clock> [0-9]{1,2}[:.][0-9]{2}.* ) )?""",
    re.VERBOSE,
)
_RARE_DATES = {
    r"^(\d\d)([A-Za-z]{3})(\d{2,4})$": r"\1 \2 \3",  # 02NOV2026
    r"^(20\d{6})(\d{6})$": r"\1T\2",  # 20261102101200
    r"^(\w{3} \w{3} +\d+) (\d+:.+) (\d{4})$": r"\1 \3 \2",  # Mon Nov 02 10:12:00 UTC 2026
}


def dates(cell: str) -> dict[str, date]:
    """Return the cell's date for each order of day, month and year that can parse it.

    A cell with a time of day gives a datetime. An unambiguous date has the same value for every order.
    """
    for form, usual in _RARE_DATES.items():
        cell = re.sub(form, usual, cell)
    if (time := iso_time(cell)) is not None:
        return dict.fromkeys(DATE_ORDERS, time if len(cell) > len("2026-11-02") else time.date())
    found = _DATE.fullmatch(cell)
    if found is None:
        return {}
    parts = found.group(2, 3, 4)
    each = {order: _with_clock(day, found["clock"]) for order in DATE_ORDERS if (day := _date(parts, order))}
    ambiguous = re.fullmatch(r"\d\d?[-/ ]\d+[-/ ]\d+", found["date"])
    return each if ambiguous or not each else dict.fromkeys(DATE_ORDERS, next(iter(each.values())))


def _date(parts: tuple[str, ...], order: str) -> date | None:
    year, month, day = (parts[order.index(letter)] for letter in "ymd")
    named = (number for number, name in enumerate(_MONTHS, 1) if re.match(name, month, re.IGNORECASE))
    with suppress(ValueError, KeyError):
        return date({2: 2000, 4: 0}[len(year)] + int(year), next(named, 0) or int(month), int(day))
    return None


def _with_clock(day: date, clock: str | None) -> date:
    if clock and (half := re.fullmatch(r"(\d+)(\S+?) ?([ap])m(.*)", clock, re.IGNORECASE)):
        clock = f"{int(half[1]) % 12 + 12 * (half[3] in 'pP')}{half[2]}{half[4]}"
    return (iso_time(f"{day}T{clock}") if clock else None) or day
