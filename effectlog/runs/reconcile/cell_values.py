"""Interpret CSV cells as text, amounts or dates, and detect ids corrupted by a spreadsheet."""

from __future__ import annotations

import re
import unicodedata
from contextlib import suppress
from datetime import date, datetime
from decimal import Context, Decimal
from typing import TYPE_CHECKING, Any
from uuid import UUID

from effectlog.inputs.amounts import DECIMAL_MARKS, amounts, currency
from effectlog.inputs.times import DATE_ORDERS, dates

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

_PLACES = 10
_FIXED_WIDTH = 6
"""Ids that all have the same length are assumed to be zero-padded if they have at least this many digits."""
_EXACT = Context(prec=100)
_IBAN = re.compile(r"[A-Z]{2}[0-9]{2}[A-Z0-9]{11,30}")
_CORRUPTIONS = {
    r"(?i)[+-]?(nan|inf|infinity|\de\+?\d{3})": "is no finite number",
    r"(?i)[+-]?\d([.,]\d+e[+-]?|e[+-])\d+": "is a long id that a spreadsheet has rounded",
    r"#{3,}|#N/?[AV]|#[A-Z/0]+[!?]": "is a spreadsheet's error message",
}
DOWNLOAD_AGAIN = "download the export again, and don't save it with a spreadsheet"


class Notation:
    """The decimal mark and date order of one column in one file.

    The user's options (``said``) take precedence. Otherwise the notation is inferred from ``cells`` and from
    ``known``, which pairs known payments' cells with a check. If that is inconclusive, all notations remain.
    """

    def __init__(
        self,
        cells: Collection[str],
        known: Iterable[tuple[str, Callable[[Decimal | date], bool]]],
        said: Collection[str],
    ) -> None:
        shown = [set(_values(cell)) for cell in cells]
        shown += [{way for way, value in _values(cell).items() if fits(value)} for cell, fits in known]
        self._ways: set[str] = set()
        for ways in (set(DECIMAL_MARKS), set(DATE_ORDERS)):
            agreed = ways.intersection(*(some for some in shown if some & ways))
            self._ways |= ways.intersection(said) or agreed or ways

    def __str__(self) -> str:
        marks = [f"decimal mark {mark!r}" for mark in DECIMAL_MARKS if mark in self._ways]
        orders = [f"date order {order}" for order in DATE_ORDERS if order in self._ways]
        return ", ".join(ways[0] for ways in (marks, orders) if len(ways) == 1)

    def values(self, cell: str) -> list[Decimal | date]:
        """Return the cell's value as an amount and as a date, omitting an ambiguous reading."""
        return [found[0] for found in self._possible(cell) if len(found) == 1]

    def ambiguity(self, cell: str) -> str | None:
        """If the cell is ambiguous, describe its possible values and the option that selects one."""
        options = ("--decimal-mark", "--date-order")
        for found, option in zip(self._possible(cell), options, strict=True):
            if len(found) > 1:
                each = (f"{one.normalize():f}" if isinstance(one, Decimal) else str(one) for one in found)
                return f"is ambiguous: it may be {' or '.join(each)}; say which with {option}"
        return None

    def _possible(self, cell: str) -> list[list[Decimal | date]]:
        return [
            list(dict.fromkeys(value for way, value in found.items() if way in self._ways))
            for found in (amounts(cell), dates(cell))
        ]


def _values(cell: str) -> dict[str, Decimal | date]:
    return {**amounts(cell), **dates(cell)}


def text_forms(cell: str) -> Iterator[Any]:
    """Yield argument values that could be exported as this text. Only currencies and IBANs ignore case."""
    yield from (cell, unicodedata.normalize("NFD", cell), f"'{cell}", cell.replace(" ", "\u00a0"))
    code = currency(cell) or cell.replace(" ", "").upper()
    if re.fullmatch("[A-Z]{3}", code) or _IBAN.fullmatch(code):
        grouped = " ".join(re.findall(".{1,4}", code))
        yield from (code, code.lower(), grouped, grouped.lower())
    with suppress(ValueError):
        yield UUID(cell)


def value_forms(value: Decimal | date, times: int = 1) -> Iterator[Any]:
    """Yield the value in every type and precision in which a program might have passed it."""
    if isinstance(value, datetime):
        yield from (value, value.isoformat(), *value_forms(value.date()))
    elif isinstance(value, date):
        yield from (value, value.isoformat(), f"{value:%d.%m.%Y}", f"{value:%Y%m%d}")
    else:
        number = _EXACT.multiply(value, times) or abs(value)
        if number == int(number):
            yield int(number)
        if Decimal(repr(float(number))) == number:
            yield float(number)
        rounded = (_EXACT.quantize(number, Decimal(f"1e-{places}")) for places in range(_PLACES))
        for same in (number, *(one for one in rounded if one == number)):
            yield from (same, f"{same:f}")


def corruption(cell: str, column: Iterable[str], returned: Collection[str]) -> str | None:
    """Return why the cell looks like a corrupted id, given its column and known results; otherwise None."""
    for form, cause in _CORRUPTIONS.items():
        if re.fullmatch(form, cell):
            return f"{cause}; {DOWNLOAD_AGAIN}"
    if "\ufffd" in cell:
        return "has a character that could not be read; name the file's encoding with --encoding"
    if cell.lower() in ("-", "--", "n/a", "null", "none"):
        return "is a placeholder for an empty cell"
    digits = str(int(next(iter(amounts(cell).values()), 0)))
    if (
        re.fullmatch(r"[1-9]\d{14}0+", digits)
        and currency(cell) is None
        and not any(re.fullmatch(r"\d{15,}[1-9]0*", c) for c in column)
    ):
        return f"may be a longer id of which a spreadsheet only kept 15 digits; {DOWNLOAD_AGAIN}"
    ids = [one for one in returned if one.isdigit()] if re.fullmatch(r"[1-9]\d*", cell) else []
    lengths = set(map(len, ids))
    if (
        ids
        and len(cell) < min(lengths)
        and (min(lengths) == max(lengths) >= _FIXED_WIDTH or min(ids).startswith("0"))
    ):
        return (
            f"is shorter than ids such as {min(ids)!r}, so it may have lost leading zeros; {DOWNLOAD_AGAIN}"
        )
    return None
