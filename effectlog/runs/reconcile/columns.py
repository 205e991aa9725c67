"""``--match`` and ``--value-column``: tried on the payments that are known to be good, then used on doubts.

Known payments show sign, unit and notation of a column, so none of these is guessed. Pure.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from effectlog.errors import ConfigurationError
from effectlog.inputs.amounts import amounts, currency
from effectlog.inputs.text import visible
from effectlog.model import Applied
from effectlog.printable import counted, shown
from effectlog.runs.reconcile.cell_values import DOWNLOAD_AGAIN, Notation, ruin, text_forms, value_forms
from effectlog.runs.reconcile.export_file import cell_text

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
    from datetime import date

    from effectlog.runs.reconcile.export import Export, Line
    from effectlog.runs.reconcile.plan import Match, Wanted

VALUE_TYPES = {"text": str, "integer": int, "decimal": Decimal, "float": float}
_FACTORS = (1, -1, 100, -100, 1000, -1000)
_EXCEPTIONS = 0.1
"""The part of the known payments that may have another sign or unit, as one that was returned has."""
_RETURN = re.compile(
    r"\b(return|refund|revers|reje[ct]|recall|cancel|chargeback|dispute|unpaid|failed|rtn\b|"
    r"r(ü|ue?)ck|storn|retour|erstatt|wiedergut|rembours)"
)


class Payment(Struct, frozen=True):
    """A call of an effect. ``had``: whether one of its ``parameters`` had this value.

    ``result``: what it returned, if it is known to be good. ``recent``: it lies in the time of the doubts.
    """

    run_id: str
    key: str
    operation_id: str
    parameters: Collection[str]
    had: Callable[[str, Any], bool]
    result: Any = None
    recent: bool = True

    def __str__(self) -> str:
        return f"effect {self.key!r} of run {self.run_id}"


class Columns:
    """Reads the lines of one effect's doubts. ``returned``: results that the effect is known to have had.

    Raises ConfigurationError where the value column contradicts them, or its type is needed and not known.
    """

    def __init__(
        self,
        effect: str,
        doubts: Sequence[Payment],
        known: Sequence[Payment],
        returned: Sequence[Any],
        export: Export,
        wanted: Wanted,
    ) -> None:
        self._effect, self._export, self._wanted = effect, export, wanted
        self._texts = [value for value in returned if isinstance(value, str)]
        self._doubts = [pair for pair in self._with_lines(doubts) if wanted.objection(pair[1]) is None]
        listed = list(self._with_lines(known))
        paid = [pair for pair in listed if wanted.objection(pair[1]) is None]
        # An effect that makes refunds may say so in each line.
        words = Counter(word for _, line in paid for word in _return_words(line.words))
        self._usual = {word for word, count in words.items() if count > max(1, len(paid) / 2)}
        paid = [pair for pair in paid if _return_words(pair[1].words) <= self._usual]
        # An older payment is more likely to be in the file because it came back.
        self._known = [pair for pair in paid if pair[0].recent] or paid
        self._notations = self._find_notations()
        self.understood = [
            f"{file}: column {column!r} has the {notation}"
            for (file, column), notation in self._notations.items()
            if str(notation)
        ]
        self.warnings: list[str] = []
        self._objections = {
            (match, file): self._try(match, file) for match in wanted.match for file in export.files
        }
        worded = [line for _, line in self._doubts if line.words]
        if worded and self._known and not any(line.words for _, line in self._known):
            self.warnings.append(
                f"known payments have their id by itself, but there are words beside it in "
                f"{export.place(*worded)}; make sure that none of these is a return or a fee"
            )
        self._types = self._result_types(set(map(type, returned)))
        if wanted.value_column is not None:
            good = [pair for pair in self._known if all(self._agrees(*pair, one) for one in wanted.match)]
            self._try_values(
                wanted.value_column, good or self._known or [one for one in listed if one[0].recent]
            )

    def answer(self, doubt: Payment, line: Line) -> Applied | str:
        """What the doubt's effect returned by this line, or why the line is no proof."""
        if _return_words(line.words) - self._usual:
            return f"{self._export.id_column} is {shown(line.cells[self._export.id_column])}, like a return"
        for match in self._wanted.match:
            if problem := self._objections[match, line.file] or self._mismatch(doubt, line, match):
                return problem
        column = self._wanted.value_column
        if column is None:
            fits = not self._types or type(None) in self._types
            return Applied(None) if fits else "no value can't be what the effect returns; see --value-column"
        cell = line.cells[column]
        if not cell:
            return f"{column} is empty"
        problem = ruin(cell, self._cells(line.file, column), self._texts) or self._damage(line, column)
        results = [value for value in self._results(line, column) if type(value) in self._types]
        if results and not problem:
            return Applied(results[0])
        problem = problem or self._notations[line.file, column].ambiguity(cell)
        return f"{column} {shown(cell)} " + (
            problem or "can't be what the effect returns; see --value-column"
        )

    def _with_lines(self, payments: Sequence[Payment]) -> Iterator[tuple[Payment, Line]]:
        for payment in payments:
            lines = self._export.naming(payment.operation_id)
            own = [line for line in lines if line.owns and not self._wanted.is_step(line)]
            own = [line for line in own if self._wanted.objection(line) is None] or own
            if len(own) == 1:
                yield payment, own[0]

    def _cells(self, file: str, column: str) -> Iterator[str]:
        return map(cell_text, self._export.examples[file, column].values())

    def _find_notations(self) -> Mapping[tuple[str, str], Notation]:
        tests: dict[str, list[Callable[[Payment, Decimal | date], bool]]] = defaultdict(list)
        for match in self._wanted.match:
            tests[match.column].append(partial(_had, match))
        if self._wanted.value_column is not None:
            tests[self._wanted.value_column].append(lambda one, value: one.result in value_forms(value))
        return {
            (file, column): Notation(
                set(self._cells(file, column)),
                (
                    (line.cells[column], partial(test, payment))
                    for payment, line in self._known
                    if line.file == file
                    for test in tests[column]
                ),
                self._wanted.notations,
            )
            for file in self._export.files
            for column in tests
        }

    # --- what the request was called with ----------------------------------------------------

    def _agrees(self, payment: Payment, line: Line, match: Match) -> bool:
        cell = line.cells[match.column]
        if match.times == 1 and any(payment.had(match.parameter, text) for text in text_forms(cell)):
            return True
        # Account "0042" is not account "42".
        as_text = match.times != 1 or not re.fullmatch(r"0\d+", cell)
        values = self._notations[line.file, match.column].values(cell)
        return any(_had(match, payment, value, as_text=as_text) for value in values)

    def _other_match(self, payment: Payment, line: Line, match: Match) -> Match | None:
        """The same with the sign and unit by which this line does agree."""
        others = (match._replace(times=times, signed=False) for times in _FACTORS)
        return next((other for other in others if self._agrees(payment, line, other)), None)

    def _try(self, match: Match, file: str) -> str | None:
        """Why the match proves nothing in this file; None where it may be used."""
        known = [pair for pair in self._known if match.parameter in pair[0].parameters]
        here = [pair for pair in known if pair[1].file == file]
        self.understood.append(f"{file}: {match} was tried on {counted(len(here), 'known payment')}")
        known = here or known
        if wrong := [pair for pair in known if not self._agrees(*pair, match)]:
            other_factor = [pair for pair in wrong if self._other_match(*pair, match)]
            payment, line = (other_factor or wrong)[0]
            problem = (
                f"{match} contradicts {len(wrong):,} of {counted(len(known), 'known payment')}, such as "
                f"{payment} in {self._export.place(line)}"
            )
            if len(other_factor) > _EXCEPTIONS * len(known) or len(wrong) >= len(known) / 2:
                return f"{problem}: {self._difference(payment, line, match)}"
            self.warnings.append(problem)
        return None if here or match.signed else self._try_sign(match, file)

    def _try_sign(self, match: Match, file: str) -> str | None:
        """Without a known payment, only the user knows whether money that was sent is negative."""
        minus = match._replace(times=-match.times)
        choice = f"write {minus} if money that was sent is negative, else {match._replace(signed=True)}"
        doubts = [pair for pair in self._doubts if pair[1].file == file]
        for doubt, line in doubts:
            if self._agrees(doubt, line, minus) and not self._agrees(doubt, line, match):
                return f"{self._export.place(line)} fits its request with the opposite sign; {choice}"
        signs = Counter(map(_sign, set(self._cells(file, match.column))))
        if signs[-1] and any(_sign(line.cells[match.column]) > 0 for _, line in doubts):
            problem = (
                f"column {match.column!r} has negative amounts, so a positive one may be a return; {choice}"
            )
            if signs[-1] >= signs[1]:
                return problem
            self.warnings.append(problem)
        return None

    def _mismatch(self, doubt: Payment, line: Line, match: Match) -> str | None:
        cell = line.cells[match.column]
        known = [
            one.cells[match.column] for payment, one in self._known if match.parameter in payment.parameters
        ]
        if not self._agrees(doubt, line, match):
            return self._difference(doubt, line, match, settled=bool(known) or match.signed)
        unit = currency(cell)
        if unit is None or any(
            doubt.had(name, text) for name in doubt.parameters for text in (unit, unit.lower())
        ):
            return None
        units = set(filter(None, map(currency, known)))
        if units - {unit} or (not units and unit.isalpha() and "currency" in doubt.parameters):
            return f"{match.column} {shown(cell)} is in {unit}, and nothing shows that the request was"
        return None

    def _difference(self, payment: Payment, line: Line, match: Match, *, settled: bool = False) -> str:
        """How a line differs from its request. ``settled``: the match is right, so advise no other."""
        cell = line.cells[match.column]
        said = f"{match.column} {shown(cell)}"
        if ambiguity := self._notations[line.file, match.column].ambiguity(cell):
            return f"{said} {ambiguity}"
        times = "" if match.times == 1 else f" times {match.times}"
        problem = f"{said}{times} is not the {match.parameter} of the request"
        other = self._other_match(payment, line, match)
        if other is None:
            unread = re.search("[0-9]", cell) and not self._notations[line.file, match.column].values(cell)
            return f"{problem}, and it can't be read as an amount or a date" if unread else problem
        if other.times * match.times < 0:
            problem += ": it has the opposite sign"
            if settled:
                return f"{problem}, so it may be a return"
        return problem if settled else f"{problem}; if that line is the payment, write {other}"

    # --- what the effect returns -------------------------------------------------------------

    def _results(self, line: Line, column: str) -> Iterator[Any]:
        cell = line.cells[column]
        yield cell
        if re.fullmatch(r"[A-Za-z]+[- ]?\d+", cell):
            return  # An id such as TRX-998 is no negative amount in the currency TRX.
        for value in self._notations[line.file, column].values(cell):
            yield from (form for form in value_forms(value) if not isinstance(form, str))

    def _damage(self, line: Line, column: str) -> str | None:
        """Why the cell may be another one than was exported."""
        table = self._export.tables[line.file]
        if table.uneven and table.places[column] == max(table.places.values()):
            # Any named column to its right would show that the cells have moved.
            return "may belong to another column: the file's lines differ in their number of cells"
        shortest = min(map(len, self._texts), default=0)
        if table.open_end == (line.number, column) and len(line.cells[column]) < shortest:
            return "may be cut: the file ends in it without a line end, and known results are longer"
        return None

    def _result_types(self, known: set[type]) -> set[type]:
        name, column = self._wanted.value_type, self._wanted.value_column
        if name is None:
            if column is not None and self._doubts and not known:
                raise ConfigurationError(
                    f"no call of {self._effect} is known to have returned, so the type of column {column!r} "
                    f"is not known; say it with --value-type {', '.join(VALUE_TYPES)}"
                )
            return known
        if known - {type(None)} and VALUE_TYPES[name] not in known:
            raise ConfigurationError(
                f"--value-type {name} contradicts {self._effect}, which has returned "
                f"{' and '.join(sorted(kind.__name__ for kind in known))}; leave it out, or choose the doubts "
                "with --effect"
            )
        return {VALUE_TYPES[name]}

    def _try_values(self, column: str, known: list[tuple[Payment, Line]]) -> None:
        """Refuse a column that holds something else: a refund would use it as the payment's id."""
        known = [pair for pair in known if isinstance(pair[0].result, tuple(VALUE_TYPES.values()))]
        for payment, line in known:
            cell, result = line.cells[column], payment.result
            if (visible(result) if isinstance(result, str) else result) in self._results(line, column):
                continue
            if cell and str(result).lstrip("0") == cell:
                advice = f"the id has lost its leading zeros; {DOWNLOAD_AGAIN}"
            elif spoiled := ruin(cell, (), ()):
                advice = f"that cell {spoiled}"
            else:
                advice = "name the right column with --value-column, or only the doubts that it is right for with --effect"
            raise ConfigurationError(
                f"column {column!r} does not hold what {self._effect} returns: {self._export.place(line)} has "
                f"{shown(cell)}, and {payment} returned {shown(result)}; {advice}"
            )
        self.understood.append(f"--value-column was tried on {counted(len(known), 'known payment')}")


def _return_words(text: str) -> set[str]:
    return {found[0] for found in _RETURN.finditer(text)}


def _sign(cell: str) -> int:
    return next((int(amount.compare(0)) for amount in amounts(cell).values()), 0)


def _had(match: Match, payment: Payment, value: Decimal | date, *, as_text: bool = True) -> bool:
    forms = value_forms(value, match.times)
    return any(payment.had(match.parameter, form) for form in forms if as_text or not isinstance(form, str))
