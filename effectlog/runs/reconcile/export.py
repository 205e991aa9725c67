"""Extract the lines that contain given operation ids from a provider's export.

Invariant: a doubt never counts as missing if its id, or a large part of it, appears anywhere in a file.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from effectlog.errors import ConfigurationError
from effectlog.inputs.text import BLANKS, DASHES
from effectlog.printable import counted
from effectlog.runs.reconcile.export_file import cell_text, open_table

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from effectlog.runs.reconcile.export_file import Table

_IGNORED = BLANKS + DASHES
_WITHOUT = re.compile(f"[{re.escape(_IGNORED)}]+")
_WITHOUT_ASCII = _IGNORED.encode("ascii", "ignore")
_MIDDLE = re.compile(r"5(?=[0-9a-f]{3}[89ab][0-9a-f]{3})")
"""Matches an operation id's UUID version and variant, so that a single search finds all ids in a line."""
_BEFORE_MIDDLE, _DIGITS, _SPELLED = 12, 32, 36
_ENOUGH = 20
"""Number of leading or trailing hex digits that identify an operation id uniquely."""
_TRACE = 8
"""An id prefix of this many digits doesn't prove a payment, but stops it from counting as missing."""
_WORD = re.compile(f"(?<![0-9a-f])[0-9a-f]{{{_TRACE}}}")
_MOST_LINES = 100
"""Maximum number of lines kept per operation id."""
_EXAMPLES = 1000
_SHAPE = bytes.maketrans(b"023456789", b"111111111")
_LONGEST_EXAMPLE = 60


class Line(Struct, frozen=True):
    """An export line that contains an id, with its cells in the requested columns (none for a title line).

    ``owns`` means that the id column holds this id, complete or truncated, and no other id. ``words`` is the
    remaining text in the id cell. ``content`` is a hash of all the line's cells.
    """

    file: str
    number: int
    cells: dict[str, str]
    owns: bool
    words: str
    content: int


class Export:
    """One or more CSV files, read as a single export.

    Lines are kept for the ids in ``doubts`` and ``others``. For ``expected`` ids, only their presence is
    recorded. Raises ConfigurationError if a file is damaged or lacks a column.
    """

    def __init__(
        self,
        paths: Sequence[str],
        columns: Sequence[str],
        *,
        doubts: Collection[str],
        others: Collection[str] = (),
        expected: Iterable[str] = (),
        encoding: str | None = None,
    ) -> None:
        self.id_column = columns[0]
        self.read: list[str] = []
        """A description of each file's line count and detected format."""
        self.tables: dict[str, Table] = {}
        self._longest_worded = 0
        self.flaw: str | None = None
        """A defect in the export that could hide the id of an exported payment."""
        self.examples: dict[tuple[str, str], dict[str | bytes, str]] = defaultdict(dict)
        """Sample cells by file and column, for format detection: the first cells, then one per pattern."""
        self._lines: dict[str, list[Line]] = {one: [] for one in (*doubts, *others)}
        self._repeats: Counter[tuple[str, str, int]] = Counter()
        self._listed: set[str] = set()
        self._by_start = {_plain(one)[:_ENOUGH]: one for ids in (expected, self._lines) for one in ids}
        self._by_end = {_plain(one)[-_ENOUGH:]: one for one in doubts}
        self._by_trace = {_plain(one)[:length]: one for one in doubts for length in range(_TRACE, _ENOUGH)}
        paths = list(dict.fromkeys(paths))
        names = [Path(path).name for path in paths]
        self.files = names if len(set(names)) == len(names) else paths
        has_ids = False
        for path, name in zip(paths, self.files, strict=True):
            with open_table(path, list(dict.fromkeys(columns)), encoding) as table:
                has_ids |= self._read(name, table)
        if not has_ids:
            raise ConfigurationError(
                f"{', '.join(paths)}: there is no line with anything in column {self.id_column!r}"
            )

    def naming(self, operation_id: str) -> list[Line]:
        """Return the lines that contain all or part of this id in any column."""
        return self._lines[operation_id]

    def lists(self, operation_id: str) -> bool:
        """Whether some line has this id, and no other id, in its id column."""
        return operation_id in self._listed

    def place(self, *lines: Line) -> str:
        """Format the lines' numbers for a message, as in ``lines 3, 4``."""
        numbers = (f"{one.number} of {one.file}" if len(self.files) > 1 else str(one.number) for one in lines)
        return f"line{'' if len(lines) == 1 else 's'} {', '.join(numbers)}"

    def _read(self, name: str, table: Table) -> bool:
        """Read one file, and return whether its id column has any non-empty cell."""
        count, has_ids, longest_without, self._longest_worded = 0, False, 0, 0
        for number, row, fits in table.rows():
            id_cell = row[table.places[self.id_column]].strip() if fits else ""
            for operation_id in dict.fromkeys(self._ids_in(row, id_cell)):
                self._keep(operation_id, name, number, row, table if fits else None)
            if fits:
                count += 1
                has_ids = has_ids or bool(id_cell)
                self._sample(name, row, table)
                if len(id_cell) > max(longest_without, _SPELLED) and not _MIDDLE.search(_plain(id_cell)):
                    longest_without = len(id_cell)
        if count and not has_ids:
            self.flaw = f"{name} has nothing in column {self.id_column!r}"
        if 0 < self._longest_worded <= longest_without:
            self.flaw = f"{name} has ids among words, and its longest text has none: an id may be cut off"
        if table.cut_line is not None:
            self.flaw = f"line {table.cut_line} of {name} may be cut; if it is not a payment, remove it"
        self.tables[name] = table
        self.read.append(f"{name}: {counted(count, 'line')}, {table}")
        return has_ids

    def _ids_in(self, row: list[str], id_cell: str) -> Iterator[str]:
        text = _plain("".join(row))  # Join the cells, because banks split long text across several.
        for middle in _MIDDLE.finditer(text):
            at = middle.start()
            start = text[at - _BEFORE_MIDDLE : at - _BEFORE_MIDDLE + _ENOUGH]
            if found := self._by_start.get(start) or self._by_end.get(text[at : at + _ENOUGH]):
                yield found
        cell = _plain(id_cell).rstrip(".…")
        if not _MIDDLE.match(cell, max(0, len(cell) - _ENOUGH)):  # The cell doesn't end in a complete id.
            ends = (cell[-length:] for length in range(_TRACE, _ENOUGH))
            yield from filter(None, map(self._by_trace.get, (*ends, *_WORD.findall(id_cell.lower()))))

    def _keep(self, operation_id: str, file: str, number: int, row: list[str], table: Table | None) -> None:
        id_cell = "" if table is None else cell_text(row[table.places[self.id_column]])
        digits, words = _find(operation_id, id_cell)
        if words:
            self._longest_worded = max(self._longest_worded, len(id_cell))
        if digits < _DIGITS and _plain(id_cell).find(operation_id[:_TRACE]) > 0:
            self.flaw = f"line {number} of {file} has a truncated id after other text, so ids may be lost"
        owns = digits > 0 and not (words and any(one != operation_id for one in self._ids_in([words], "")))
        if owns:
            self._listed.add(operation_id)
        lines = self._lines.get(operation_id)
        if lines is None or len(lines) > _MOST_LINES:
            return
        if table is None or len(lines) == _MOST_LINES:  # One placeholder represents all dropped lines.
            lines.append(Line(file, number, {}, owns=False, words="", content=0))
            return
        texts = list(map(cell_text, row))
        content = hash(frozenset(zip(table.header, texts, strict=False)))
        # Deduplicate lines across overlapping files, but count identical lines in one file as two payments.
        self._repeats[file, operation_id, content] += 1
        if self._repeats[file, operation_id, content] > sum(line.content == content for line in lines):
            cells = {column: texts[place] for column, place in table.places.items()}
            lines.append(Line(file, number, cells, owns, words, content))
            for column, cell in cells.items():
                self.examples[file, column][cell] = cell

    def _sample(self, file: str, row: list[str], table: Table) -> None:
        for column, place in table.places.items():
            cell, seen = row[place], self.examples[file, column]
            if len(seen) < 4 * _EXAMPLES and len(cell) < _LONGEST_EXAMPLE:
                seen[cell if len(seen) < _EXAMPLES else cell.encode().translate(_SHAPE)] = cell


def _plain(text: str) -> str:
    """Lowercase the text and remove blanks and dashes, because exports alter these in ids."""
    if text.isascii():  # Fast path: most lines don't need the regular expression.
        return text.encode().translate(None, _WITHOUT_ASCII).decode().lower()
    return _WITHOUT.sub("", text).lower()


def _find(operation_id: str, cell: str) -> tuple[int, str]:
    """Return how many digits of the id the cell contains (0 for no match), and the surrounding text."""
    wanted, text = _plain(operation_id), _plain(cell)
    if wanted.startswith(text):
        return (len(text), "") if len(text) >= _ENOUGH else (0, "")
    start = text.find(wanted[:_ENOUGH])
    if start < 0:
        return 0, ""
    digits = next(n for n in range(_DIGITS, 0, -1) if text.startswith(wanted[:n], start))
    cell = cell.lower()
    places = [place for place, char in enumerate(cell) if char not in _IGNORED]
    before, after = cell[: places[start]], cell[places[start + digits - 1] + 1 :]
    if re.match(r"[0-9a-f]|[-_]\w" if digits == _DIGITS else r"-?\w", after):
        return 0, ""  # This is a different id with the same prefix.
    return digits, f"{before} {after}".strip(" .…")
