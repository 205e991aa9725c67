"""Amounts as exports write them: with either decimal mark, groups of digits, a sign and a currency. Pure."""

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
# By what stands around the number. Statements mark a debit with D, or with S for "Soll".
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
    """The amount in a cell, for each decimal mark with which it is one: ``5.000`` has two values."""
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
    """The currency that stands beside an amount: its code, or a symbol that several currencies share."""
    found = [name.upper() for name in _CURRENCY.findall(cell)] if amounts(cell) else []
    return max((_CODES.get(name, name) for name in found), key=len, default=None)
