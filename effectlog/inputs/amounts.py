"""Parses exported amounts with a decimal point or comma, digit groups, a sign and a currency."""

from __future__ import annotations

import re
from decimal import Decimal

from effectlog.inputs.text import DASHES

DECIMAL_MARKS = (".", ",")

_CURRENCY = re.compile(
    r"[A-Z]{0,3}[$£¥฿\u20a0-\u20c0]|(?<![^\W\d])(?:[A-Z]{3}|(?i:euro?|usd|gbp|chf|kr\.?|s?fr\.?|zł|kč|ft))"
)
_CODES = {"€": "EUR", "EURO": "EUR", "£": "GBP", "US$": "USD"}
_NO_CENTS = re.compile(f"(?<=[0-9][.,])[{DASHES}]{{1,2}}")
_AROUND = re.compile(r"([^0-9]*?)((?:(?<![a-z])[.,])?[0-9](?:[0-9.,'\u2019 \u2009]{0,40}[0-9])?)([^0-9]*)")
# Sign patterns, where # is the number. Bank statements mark a debit with D, or S for the German "Soll".
_POSITIVE = {"#", "+#", "#+", "#C", "#CR", "#H"}
_NEGATIVE = {"(#)", "#D", "#DB", "#DR", "#S", *(form for dash in DASHES for form in (f"{dash}#", f"#{dash}"))}
_NUMBERS = {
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
        for mark, form in _NUMBERS.items()
        if (number := form.fullmatch(found[2])) and mark not in number["whole"]
    }


def currency(cell: str) -> str | None:
    """Return the currency code next to an amount, or the symbol if several currencies share it."""
    found = [name.upper() for name in _CURRENCY.findall(cell)] if amounts(cell) else []
    return max((_CODES.get(name, name) for name in found), key=len, default=None)
