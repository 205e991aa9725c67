"""Detect a CSV file's encoding, separator and header, and read its rows.

Invariant: the caller receives all text in the file, and a row that may be a damaged payment is refused.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import chain, islice
from tempfile import TemporaryFile
from typing import TYPE_CHECKING, Any, BinaryIO

from effectlog.errors import ConfigurationError
from effectlog.inputs.paths import open_file
from effectlog.inputs.text import marked_encoding, visible
from effectlog.printable import counted, shortened, size

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

LARGEST = 1024**3
"""Maximum file size in bytes."""
_LONGEST_LINE = _BLOCK = 1024**2
_AROUND = 100
"""Maximum number of title lines before the header, and of footer lines after the last id."""
_SEPARATORS = ",;\t|"
_OTHER_KINDS = {
    rb"PK\x03\x04.*(xl/|\[Content_Types\])|\xd0\xcf\x11\xe0": "an Excel workbook",
    rb"PK\x03\x04.*opendocument\.spreadsheet": "an OpenDocument spreadsheet",
    rb"PK\x03\x04": "a ZIP archive",
    rb"\x1f\x8b": "a gzip archive",
    rb"%PDF-": "a PDF document",
    rb"<.*camt\.053": "a CAMT.053 statement",
    rb"<.*camt\.05": "a CAMT report",
    rb"(?i)<(\?xml|!doctype|html|table)": "an XML or HTML document",
    rb"(.{0,300}\n)?:20:.*\n:25:": "an MT940 statement",
    rb'(\[\s*)?\{\s*"': "a JSON document",
}
_AN_ID = re.compile(r"(?i)(?!de\d{18})(?=[0-9-]{0,36}[a-f])(?<![0-9a-f])(?:[0-9a-f]-?){20}")
"""Matches anything like an operation id, except a German IBAN, which also consists of hex digits."""
_START_OF_AN_ID = re.compile(r"(?i)(?=.*[0-9])(?=.*[a-f])([0-9a-f]{4,}|[0-9a-f]{8}-[0-9a-f-]*)")
_LABEL = re.compile(r"\W*([^\W\d_]{2,}([\s:.]|$)|$)")
"""Matches the start of a footer line, such as ``Total``. Other short lines may be truncated payments."""


def cell_text(raw: str) -> str:
    """Strip the ``="…"`` or apostrophe that makes a spreadsheet treat a cell as text."""
    text = visible(raw)
    if text.startswith('="') and text.endswith('"'):
        return text[2:-1].strip()
    return text[1:].removesuffix("'").strip() if text.startswith("'") else text


@contextmanager
def open_table(path: str, columns: Sequence[str], encoding: str | None) -> Iterator[Table]:
    """Open the file as a table that must have these columns. The first of ``columns`` holds the ids.

    Problems found while opening or reading the file raise a ConfigurationError that includes the path.
    """
    with ExitStack() as stack:
        file = stack.enter_context(open_file(path))
        if not file.seekable():  # The file is a pipe.
            pipe, file = file, stack.enter_context(TemporaryFile())
            file.writelines(islice(_blocks(pipe), LARGEST // _BLOCK + 1))
        try:
            taken = _encoding(file, encoding)
            file.seek(0)
            # In these encodings, replacing an undecodable byte can't hide an id.
            errors = "replace" if taken in ("UTF-8", "Windows-1252") else "strict"
            text = stack.enter_context(io.TextIOWrapper(file, taken, errors, newline=""))
            yield Table(iter(partial(text.readline, _LONGEST_LINE), ""), columns, taken)
        except UnicodeError:
            raise ConfigurationError(
                f"{path}: the file is not {taken} text; save it again, or name its encoding with --encoding"
            ) from None
        except ConfigurationError as error:
            raise ConfigurationError(f"{path}: {error}") from None


def _blocks(file: BinaryIO) -> Iterator[bytes]:
    return iter(partial(file.read, _BLOCK), b"")


def _encoding(file: BinaryIO, named: str | None) -> str:
    """Detect the file's encoding. Raises ConfigurationError if the file is too large or is not CSV."""
    if (length := file.seek(0, io.SEEK_END)) > LARGEST:
        raise ConfigurationError(
            f"the file has {size(length)}, more than the limit of {size(LARGEST)}; export a shorter period, "
            "or split the file and pass each part with its own --csv"
        )
    file.seek(0)
    start = file.read(65_536)
    for form, kind in _OTHER_KINDS.items():
        if re.match(form, start.removeprefix(codecs.BOM_UTF8).lstrip(), re.DOTALL):
            advice = "unpack it" if "archive" in kind else "download the export as CSV"
            raise ConfigurationError(f"this is {kind}, not a CSV file; {advice}")
    if known := marked_encoding(start) or named:
        return known
    if re.match(rb"([^\0]\0){8}", start):
        return "UTF-16LE"
    file.seek(0)
    try:
        for _ in codecs.iterdecode(_blocks(file), "utf-8"):
            pass
    except UnicodeDecodeError:
        accents = re.sub("[\0-\x7f]+", "", start.decode("utf-8", "replace"))
        if accents and accents.count("\ufffd") <= len(accents) / 2:
            return "UTF-8"  # The file has a stray byte, or is truncated inside a character.
        return "Windows-1252"  # Ids and amounts are ASCII, so a wrong guess can't corrupt them.
    return "UTF-8"


class Table:
    """The rows of one file. ``places`` maps each requested column to its index in the current row."""

    def __init__(self, lines: Iterable[str], columns: Sequence[str], encoding: str) -> None:
        self._columns, self._encoding = columns, encoding
        self._line = ""
        self.cut_line: int | None = None
        """The number of a line that may be a payment whose id was cut off."""
        self.open_end: tuple[int, str] | None = None
        """The line number and requested column where the file ends without a newline or closing quote."""
        self.uneven = False
        """Whether rows differ in cell count, in which case an unquoted separator would go unnoticed."""
        rest = self._checked(lines)
        start = list(islice(rest, _AROUND + 1))
        self._titles, self._separator = self._find_header(start)
        self._lines = chain(start[len(self._titles) :], rest)
        self.header: list[str] = []
        self.places: dict[str, int] = {}

    def __str__(self) -> str:
        return f"{self._encoding}, separated by {self._separator!r}, header in line {len(self._titles) + 1}"

    def rows(self) -> Iterator[tuple[int, list[str], bool]]:
        """Yield each row's line number, its cells, and whether it is a data row that matches the header."""
        yield from ((number, [title], False) for number, title in enumerate(self._titles, 1))
        closing: list[tuple[int, int]] = []
        shapes: set[int] = set()
        id_heading, first, width = None, "", 0
        for number, row, ended in self._joined():
            # Concatenated exports repeat the header.
            places = (id_heading is None or id_heading in row) and _places(row, self._columns)
            if places and not (self.header and _AN_ID.search(",".join(row))):
                self.header, self.places = list(map(cell_text, row)), places
                id_heading, closing, shapes, width = row[places[self._columns[0]]], [], set(), 0
                yield number, row, False
                continue
            fits = self._fits(row, shapes, ended=ended)
            if not fits:
                labelled = _LABEL.match(" ".join(row)) and not (row[0] and first.startswith(row[0]))
                if not (labelled and ended):
                    self.cut_line = number
                if width or not labelled or self._has_id(row):  # Ignore an opening balance line.
                    closing.append((number, len(row)))
            if closing and (len(closing) > _AROUND or self._has_id(row)):
                raise ConfigurationError(
                    f"line {closing[0][0]} of the file has {counted(closing[0][1], 'cell')}, and its header "
                    f"{len(self.header)}: the line may be cut, have a {self._separator!r} in an unquoted "
                    "cell, or not belong to the export; correct the file, so that no payment is left out"
                )
            if fits:
                self.uneven = self.uneven or width not in (0, len(row))
                first, width = row[0], len(row)
                if not ended or width < len(self.header):
                    self._note_end(number, row, open_end=not (ended or self._line.endswith('"')))
                    row.extend([""] * (len(self.header) - width))
            yield number, row, fits

    def _note_end(self, number: int, row: list[str], *, open_end: bool) -> None:
        """Record the possible truncation of a row that lacks its last cell or its newline."""
        last = next((column for column, place in self.places.items() if place == len(row) - 1), None)
        if open_end and last is not None:
            self.open_end = number, last
        if self.places[self._columns[0]] >= len(row) - open_end and not _AN_ID.search(row[-1]):
            self.cut_line = number

    def _fits(self, row: list[str], shapes: set[int], *, ended: bool) -> bool:
        """Whether the row has as many cells as the header, ignoring trailing empty cells.

        ``shapes`` collects the differences from the header's cell count seen in rows that end in empty cells.
        """
        more = len(row) - len(self.header)
        if more == 0 and row[-1]:
            return True
        if more < -1 or any(cell.strip() for cell in row[len(self.header) :]):
            return False
        if more == -1:
            if not ended and more not in shapes:
                return False
        elif shapes - {-1, more}:
            return False  # An unquoted separator has shifted the cells of this row or an earlier row.
        shapes.add(more)
        return True

    def _has_id(self, row: list[str]) -> bool:
        place = self.places[self._columns[0]]
        return bool(
            _AN_ID.search(",".join(row)) or _START_OF_AN_ID.fullmatch("".join(row[place : place + 1]))
        )

    def _joined(self) -> Iterator[tuple[int, list[str], bool]]:
        """Yield each non-blank row with its line number and whether it ends in a newline.

        Lines split by a different newline style than the header's are rejoined if they form one complete row.
        """
        usual = ""
        pieces: list[tuple[int, list[str], bool]] = []
        for number, row in self._parsed():
            ended = self._line.endswith(("\n", "\r"))
            usual = usual or ("\r\n" if self._line.endswith("\r\n") else self._line[-1:])
            if "".join(row).strip():
                pieces.append((number, row, ended))
            while len(pieces) > 1 and (not 1 < _width(pieces) <= len(self.header) or len(pieces) > _AROUND):
                yield pieces.pop(0)
            if self._line.endswith(usual) or not ended:
                # A single unterminated cell after a complete row is a footer, so don't join it.
                whole = len(pieces) > 1 and _width(pieces) == len(self.header)
                if whole and (ended or len(pieces[-1][1]) > 1):
                    pieces = [(number, " ".join("\0".join(one[1]) for one in pieces).split("\0"), ended)]
                yield from pieces
                pieces = []
        yield from pieces

    def _parsed(self) -> Iterator[tuple[int, list[str]]]:
        reader = self._reader(self._lines, self._separator)
        number = before = len(self._titles)
        try:
            for row in reader:
                number = before + reader.line_num
                yield number, row
        except csv.Error as error:
            raise ConfigurationError(
                f"the file can't be read from line {number + 1} on ({error}); look there for a stray quote, or a cell above 128 KiB"
            ) from None

    def _reader(self, lines: Iterable[str], separator: str) -> Any:
        between = re.escape(separator)
        # The csv module misreads a quoted cell that has spaces around it or an = before it.
        padded = re.compile(rf'(^|{between}) *+=?("(?:[^"]|"")*+") *+(?={between}|\s*$)')

        def noted() -> Iterator[str]:
            for line in lines:
                self._line = line
                hides = '="' in line or ' "' in line or '" ' in line
                yield padded.sub(r"\1\2", line) if hides else line

        return csv.reader(noted(), delimiter=separator, strict=True)

    def _checked(self, lines: Iterable[str]) -> Iterator[str]:
        for number, line in enumerate(lines, 1):
            if "\0" in line:
                raise UnicodeError
            if len(line) >= _LONGEST_LINE:
                raise ConfigurationError(f"line {number} is longer than the limit of {size(_LONGEST_LINE)}")
            yield line.removeprefix("\ufeff")

    def _find_header(self, lines: list[str]) -> tuple[list[str], str]:
        """Find the first line with all requested columns. Return the lines before it and its separator."""
        if not any(map(str.strip, lines)):
            raise ConfigurationError("the file is empty")
        named = re.match(r'"?sep=([^"\r\n ])', lines[0], re.IGNORECASE)
        nearest: tuple[int, int, list[str]] = (0, 0, [])
        for index in range(len(lines)):
            for separator in (named[1] if named else "") + _SEPARATORS:
                with suppress(csv.Error):
                    row = next(self._reader(lines[index:], separator))
                    if _places(row, self._columns):
                        return lines[:index], separator
                    score = sum(bool(_named(row, column)) for column in self._columns), len(row)
                    nearest = (*score, row) if score > nearest[:2] else nearest
        missing = [repr(column) for column in self._columns if not _named(nearest[2], column)]
        raise ConfigurationError(
            f"the file has no column {' or '.join(missing)} in its first {_AROUND} lines; the likeliest header "
            f"is {shortened(str(nearest[2]), 2000)}. It was read as {self._encoding}; --encoding names another"
        )


def _width(pieces: list[tuple[int, list[str], bool]]) -> int:
    return 1 + sum(len(row) - 1 for _, row, _ in pieces)


def _places(row: list[str], columns: Sequence[str]) -> dict[str, int] | None:
    """Return each column's index, or None if the row is not a header that has all the columns."""
    found = {column: _named(row, column) for column in columns}
    if not all(found.values()):
        return None
    if twice := [repr(column) for column, places in found.items() if len(places) > 1]:
        raise ConfigurationError(f"the header names {' and '.join(twice)} twice; rename or remove one")
    return {column: places[0] for column, places in found.items()}


def _named(row: list[str], column: str) -> list[int]:
    """Return the indexes of the cells with this name, ignoring case only if there is no exact match."""
    wanted, *names = (" ".join(cell_text(text).split()) for text in (column, *row))
    alike = [place for place, name in enumerate(names) if name.casefold() == wanted.casefold()]
    return [place for place in alike if names[place] == wanted] or alike
