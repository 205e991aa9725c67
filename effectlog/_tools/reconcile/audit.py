"""Finds the operations that an export shows as paid twice, and the completed payments that it lacks.

Invariant: each selected payment is confirmed by a line, or reported, or stated not to have been checked.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from msgspec import Struct

from effectlog._base.model import EffectState
from effectlog._base.printable import counted, moment
from effectlog._core.runs.doubts import contract_name, contract_of
from effectlog._tools.reconcile.columns import Payment, may_agree, return_words, sign
from effectlog._tools.reconcile.export import Export, Line
from effectlog._tools.reconcile.plan import LOST_ID, SHORTEST_SETTLE, Note, Wanted, Window
from effectlog.clock import utc
from effectlog.store.rows import EffectRow
from effectlog.store.scratch import Scratch

MOST_NAMED = 1000
"""Maximum number of effects in each list of a report. A wrong period could otherwise name the whole store."""
_NO_PAYMENT = re.compile(r"\b(fees?\b|commission|credit(?! transfer)|frais|geb(ü|ue)hr|entgelt|gutschrift)")
_REFUND = re.compile(r"(?i)refund|erstatt|rembours")


class Report(Struct, frozen=True):
    """An audit's result. ``unclear`` names the effects that it can't judge, and ``unchecked`` says the rest.

    ``period`` is None if the user gave none and no line has a completed payment.
    """

    paid_twice: Sequence[Note]
    missing: Sequence[Note]
    unclear: Sequence[Note]
    unchecked: list[str]
    period: Window | None
    listed: int
    has_ids: bool


class Audit:
    """Compares effects with an export, one at a time. It keeps the payments on disk, not in memory."""

    def __init__(self, export: Export, wanted: Wanted) -> None:
        self._export, self._wanted = export, wanted
        self._notes: dict[str, list[Note]] = defaultdict(list)
        self._counts, self._parameters = Counter[str](), set[str]()
        self._payments = Scratch(8)
        self._listed = Counter[str]()
        """How many payments of each effect and account the export has. It covers no other kind."""

    def add(self, effect: EffectRow, payment: Payment, lines: list[Line], *, has_lost_id: bool) -> None:
        """Check an effect against the lines that have any of its ids."""
        place, wanted = self._export.place, self._wanted
        self._counts["lines"] += len(lines)
        final = [line for line in lines if not wanted.is_step(line)]
        allowed = [line for line in final if line.owns and not wanted.objection(line)]
        agreeing = [line for line in allowed if all(may_agree(payment, line, one) for one in wanted.match)]
        is_compared = bool(agreeing) and any(one.parameter in payment.parameters for one in wanted.match)
        paid = _payments_among(agreeing or allowed, is_compared=is_compared)
        if len(paid) > 1:
            self._note("paid twice", payment, f"{place(*paid)} are payments with its id")
        if effect.state is not EffectState.COMPLETED:
            return  # The plan explains the other lines of a doubt or a failure.
        if has_lost_id and lines:
            self._note("unclear", payment, LOST_ID)
        own, problem = [line for line in lines if line.owns], None
        if paid:
            self._parameters.update(payment.parameters)
            self._explain(payment, paid, [line for line in final if line not in paid], agrees=bool(agreeing))
        elif own:
            objection = wanted.objection(line := own[-1]) or "it is only a step of the payment"
            if any(_REFUND.search(line.cells[column]) for column in wanted.where):  # So it was paid first.
                self._note("unclear", payment, f"{place(line)}: {objection}")
            else:
                problem = f"{place(line)}: {objection}"
        elif lines:
            where = f"outside of column {self._export.id_column!r}, or beside another id"
            self._note("unclear", payment, f"{place(*lines)}: its id is there, but {where}")
            return
        else:
            problem = "no line has its id"
        contract = contract_of(effect)
        kind = " at ".join(filter(None, (effect.name, contract_name(effect))))
        # A person may answer a doubt days after its only request.
        ended = (
            effect.started_at if effect.resolved_by and effect.requests == 1 else effect.finished_at or 0.0
        )
        due = ended + max(contract.settle.total_seconds() if contract else 0.0, SHORTEST_SETTLE)
        self._listed[kind] += bool(own)
        self._payments.add(ended, effect.started_at, kind, bool(own), due, effect.run_id, effect.key, problem)

    def _explain(self, payment: Payment, paid: list[Line], others: list[Line], *, agrees: bool) -> None:
        """Note what may contradict a listed payment. Its fees, and the tries that failed, are routine."""
        place = self._export.place
        if not agrees:
            self._note("unclear", payment, f"{place(*paid)}: --match finds other values than the request's")
        elif words := return_words(" ".join(paid[0].row).lower()):
            self._note("unclear", payment, f"{place(*paid)} may be no payment, because of {min(words)!r}")
        for line in others:
            cells = set(line.row) - set(paid[0].row)
            signs = [[sign(cell) for cell in one.row] for one in (line, paid[0])]
            opposite = any(one * other < 0 for one, other in zip(*signs, strict=False))
            if opposite or return_words(" ".join(cells).lower()) - {"failed"}:
                self._note("unclear", payment, f"{place(line)} may be a return of {place(*paid)}")
            else:
                self._counts["others"] += 1

    def _note(self, finding: str, payment: Payment | tuple[str, str], because: str) -> None:
        self._counts[finding] += 1
        if self._counts[finding] <= MOST_NAMED:
            run_id, key = payment if isinstance(payment, tuple) else (payment.run_id, payment.key)
            self._notes[finding].append(Note(run_id, key, because))

    def report(self, now: float) -> Report:
        """Return the findings, after the last ``add``."""
        listed = self._listed
        period, foreign = self._wanted.window or self._period(now), Counter[str]()
        since, until = (period.since, period.until) if period else (0.0, 0.0)
        for ended, began, kind, has_line, due, run_id, key, problem in self._payments:
            if not (problem and (has_line or (since <= ended and began < until))):
                continue
            because = f"it completed {moment(utc(ended))}, and {problem}"
            if listed.total() and not listed[kind]:  # Such as the mails, or another account's charges.
                foreign[kind] += 1
            elif began < since:
                self._note("unclear", (run_id, key), f"{because}; it may be in an earlier export")
            elif due > until:
                self._note("unclear", (run_id, key), f"{because}; it may be in a later export")
            else:
                self._note("missing", (run_id, key), because)
        twice, missing, unclear = (self._notes[finding] for finding in ("paid twice", "missing", "unclear"))
        unchecked = list(self._unchecked(foreign))
        return Report(twice, missing, unclear, unchecked, period, listed.total(), self._counts["lines"] > 0)

    def _period(self, now: float) -> Window | None:
        """Infer the period: the stretch in which listed payments most outnumber the others.

        The earliest listed payment won't do as its start, because that line may be last month's refund.
        """
        best, lead, lacking, start, last, period = 0, -1, 0, 0.0, 0.0, None
        for ended, began, kind, listed, *_ in self._payments:
            if not listed:
                lacking += bool(self._listed[kind])
                continue
            if ended - last > SHORTEST_SETTLE:  # A gap within one batch is no end of the file.
                lead -= lacking
            if lead < 0:
                lead, start = 0, began
            lead, lacking, last = lead + 1, 0, ended
            if lead >= best:
                best, period = lead, Window(start, min(now, ended + SHORTEST_SETTLE))
        return period

    def _unchecked(self, foreign: Counter[str]) -> Iterator[str]:
        counts, export = self._counts, self._export
        if self._wanted.window is None:
            yield "payments before the file's first and after its last: give --complete-from and --complete-until"
        for kind, count in foreign.items():
            yield (
                f"{counted(count, 'call')} of {kind}, because the file has none; if they belong in it, select "
                "only them with --effect or --destination"
            )
        if (unknown := export.count - counts["lines"]) > 0:
            yield f"{counted(unknown, 'line')} without the id of a selected effect, such as those of purged runs"
        if counts["others"]:
            yield f"{counted(counts['others'], 'line')} taken for a listed payment's fee or failed try"
        for match in self._wanted.match:
            if self._parameters and match.parameter not in self._parameters:
                yield f"{match}, because no listed payment has such a parameter that can be compared"
        if counts["missing"] and export.flaw:
            yield f"whether the file has lost an id: {export.flaw}"
        for finding in self._notes:
            if counts[finding] > MOST_NAMED:
                yield f"only the first {MOST_NAMED:,} of {counts[finding]:,} effects that are {finding} are named"


def _payments_among(lines: list[Line], *, is_compared: bool) -> list[Line]:
    """Drop each line that differs from the others as a return does, or as a fee if no amount was compared."""
    if len(lines) <= 1:
        return lines
    alike: dict[tuple[frozenset[str], int], list[Line]] = defaultdict(list)
    for line in lines:
        words, negative = return_words(text := " ".join(line.row).lower()), 0
        if not is_compared:
            words |= {found[0] for found in _NO_PAYMENT.finditer(text)}
            negative = sum(sign(cell) < 0 for cell in line.row)
        alike[frozenset(words), negative].append(line)
    return alike[min(alike, key=lambda one: (len(one[0]), -len(alike[one])))]
