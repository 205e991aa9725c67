"""Abridges a long table to its totals, open rows and last rows, or paginates it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from effectlog.printable import totals

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

_LAST = 20
_MOST_OPEN = 100
_PAGE = 500


class Excerpt(NamedTuple):
    """The displayed part of a table. ``totals`` counts rows by state, and is empty for a short table."""

    name: str
    rows: Sequence[Any]
    totals: str = ""
    begins: int = 0
    """The 1-based number of this page's first row, or 0 if the table is not paginated."""
    later: int = 0
    """The number of the next page's first row, or 0 if there is no next page."""


def excerpt(
    noun: str,
    rows: Sequence[Any],
    state: Callable[[Any], str],
    still_open: Collection[str],
    given: Mapping[str, str],
) -> Excerpt:
    """Select the rows to display.

    ``state`` returns a row's state. Rows whose state is in ``still_open`` are shown even if they are old.
    ``given`` holds the query parameters: ``all`` names the table to paginate, and ``from`` its first row.
    """
    name = f"{noun}s"
    if len(rows) <= 2 * _LAST:
        return Excerpt(name, rows)
    states = [state(row) for row in rows]
    told = totals(noun, states)
    if given.get("all") == name:
        number = given.get("from", "")[:9]
        begins = min(max(int(number) if number.isdecimal() else 1, 1), len(rows))
        later = begins + _PAGE
        return Excerpt(name, rows[begins - 1 : later - 1], told, begins, later if later <= len(rows) else 0)
    found = list(zip(rows, states, strict=True))
    opened = [row for row, each in found if each in still_open][:_MOST_OPEN]
    last = [row for row, each in found[-_LAST:] if each not in still_open]
    return Excerpt(name, [*opened, *last], told)
