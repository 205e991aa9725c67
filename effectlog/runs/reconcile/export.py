"""The lines of a provider's export that name the operation ids asked for; the others are read and dropped.

The invariant: a doubt whose id stands anywhere in a file, whole or in large part, never counts as missing.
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
"""Version and variant of an operation id. One search finds all ids, however many are asked for."""
_BEFORE_MIDDLE, _DIGITS, _SPELLED = 12, 32, 36
_ENOUGH = 20
"""Digits of an id that no other id begins or ends with."""
_TRACE = 8
"""Digits of an id that prove nothing, but that keep it from counting as missing."""
_WORD = re.compile(f"(?<![0-9a-f])[0-9a-f]{{{_TRACE}}}")
_MOST_LINES = 100
"""Lines that are kept for one id."""
_EXAMPLES = 1000
_SHAPE = bytes.maketrans(b"023456789", b"111111111")
_LONGEST_EXAMPLE = 60


class Line(Struct, frozen=True):
    """A line that names an id, with its cells in the named columns; a title line has none.

    ``owns``: the id is the line's own: whole or cut, in the column of ids, and without another id beside it.
    ``words``: what else stands in that cell. ``content``: equal for lines that say the same in all columns.
    """

    file: str
    number: int
    cells: dict[str, str]
    owns: bool
    words: str
    content: int


class Export:
    """One or several files, read as one.

    It keeps the lines of ``doubts`` and ``others``; of ``expected`` ids it only notes that they are there.
    Raises ConfigurationError for a file that isn't whole or lacks a column.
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
        """How each file was read."""
        self.tables: dict[str, Table] = {}
        self._longest_worded = 0
        self.flaw: str | None = None
        """Why an id may be missing although its payment was exported."""
        self.examples: dict[tuple[str, str], dict[str | bytes, str]] = defaultdict(dict)
        """By file and column, cells that show how it writes its values: the first, and one of each shape."""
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
        """The lines that have this id, or a trace of it, in any column."""
        return self._lines[operation_id]

    def lists(self, operation_id: str) -> bool:
        """Whether a line has this id as its own."""
        return operation_id in self._listed

    def place(self, *lines: Line) -> str:
        """Where these lines stand, as in ``lines 3, 4``."""
        numbers = (f"{one.number} of {one.file}" if len(self.files) > 1 else str(one.number) for one in lines)
        return f"line{'' if len(lines) == 1 else 's'} {', '.join(numbers)}"

    def _read(self, name: str, table: Table) -> bool:
        """Read one file, and return whether its column of ids has anything."""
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
            self.flaw = f"{name} has ids among words, and its longest text has none: it may be cut before it"
        if table.cut_line is not None:
            self.flaw = f"line {table.cut_line} of {name} may be cut; if it is no payment, remove it"
        self.tables[name] = table
        self.read.append(f"{name}: {counted(count, 'line')}, {table}")
        return has_ids

    def _ids_in(self, row: list[str], id_cell: str) -> Iterator[str]:
        text = _plain("".join(row))  # Without separators: banks spread a long text over several cells.
        for middle in _MIDDLE.finditer(text):
            at = middle.start()
            start = text[at - _BEFORE_MIDDLE : at - _BEFORE_MIDDLE + _ENOUGH]
            if found := self._by_start.get(start) or self._by_end.get(text[at : at + _ENOUGH]):
                yield found
        cell = _plain(id_cell).rstrip(".…")
        if not _MIDDLE.match(cell, max(0, len(cell) - _ENOUGH)):  # It does not end in a whole id.
            ends = (cell[-length:] for length in range(_TRACE, _ENOUGH))
            yield from filter(None, map(self._by_trace.get, (*ends, *_WORD.findall(id_cell.lower()))))

    def _keep(self, operation_id: str, file: str, number: int, row: list[str], table: Table | None) -> None:
        id_cell = "" if table is None else cell_text(row[table.places[self.id_column]])
        digits, words = _find(operation_id, id_cell)
        if words:
            self._longest_worded = max(self._longest_worded, len(id_cell))
        if digits < _DIGITS and _plain(id_cell).find(operation_id[:_TRACE]) > 0:
            self.flaw = f"line {number} of {file} has an id that is cut behind other words, as any may be"
        owns = digits > 0 and not (words and any(one != operation_id for one in self._ids_in([words], "")))
        if owns:
            self._listed.add(operation_id)
        lines = self._lines.get(operation_id)
        if lines is None or len(lines) > _MOST_LINES:
            return
        if table is None or len(lines) == _MOST_LINES:  # The last one stands for all that aren't kept.
            lines.append(Line(file, number, {}, owns=False, words="", content=0))
            return
        texts = list(map(cell_text, row))
        content = hash(frozenset(zip(table.header, texts, strict=False)))
        # Files may overlap. Two equal lines in one file are two payments.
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
    """Text as ids are compared: without case, blanks and dashes, of which exports change or drop some."""
    if text.isascii():  # Spares most lines the regular expression.
        return text.encode().translate(None, _WITHOUT_ASCII).decode().lower()
    return _WITHOUT.sub("", text).lower()


def _find(operation_id: str, cell: str) -> tuple[int, str]:
    """How many digits of the id the cell has, and the words around them; 0 where that names no id."""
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
        return 0, ""  # Another id that begins alike.
    return digits, f"{before} {after}".strip(" .…")
