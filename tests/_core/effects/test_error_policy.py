"""Danger: an error is taken for proof that it doesn't give, or a table says otherwise than the code.

The two tables are those of ``effects/error_policy.py`` and ``providers/proof.py``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
from msgspec.structs import fields
from support.released_builds import unpack

from effectlog._base.contract import Verdict
from effectlog._core.effects.error_policy import Facts, Outcome, decide, means_not_sent
from effectlog._core.providers.proof import Case, prove

RESENT = {"alone": False, "after_lost": True}
REPEATED_400 = {"by_stripe": "refused", "repeated": 400}
DECLINED_AGAIN = {"by_stripe": "declined", "repeated": 402, **RESENT}
LOST = {"needs_key": True, "cut_off": True, "by_client": True}
NOT_TAKEN = {"needs_key": True, "not_taken": True, "by_client": True}
SIGNS = {
    "refused_message": (False, True),
    "by_stripe": (None, "declined", "refused"),
    "repeated": (0, 400, 402, 404, 500),  # The 404 stands for every other status below 500.
    "after_write": (False, True),
    "by_model": (False, True),
}
"""The keyword arguments of ``prove``."""
FLAGS = {one.name for one in (*fields(Facts), *fields(Case)) if one.type is bool} - {"may_repeat"}
"""``may_repeat`` only says how to read the signs."""
VALUES = dict.fromkeys(sorted(FLAGS), (False, True)) | SIGNS | {"verdict": tuple(Verdict)}


def facts_of(**given: object) -> Facts:
    """Give each table its share of these values, and the providers' proof to the journal's table."""
    assert given.keys() <= VALUES.keys()
    case, facts = ({k: v for k, v in given.items() if k in kind.__struct_fields__} for kind in (Case, Facts))
    signs = {name: given.get(name, values[0]) for name, values in SIGNS.items()}
    return Facts(**facts, proof=prove(Case(**case), **signs))


ROWS = {
    "1 exists": (facts_of(verdict=Verdict.APPLIED, final=True), Verdict.APPLIED),
    "1 in flight": (facts_of(verdict=Verdict.IN_FLIGHT, final=True), Verdict.IN_FLIGHT),
    "1 another one": (facts_of(verdict=Verdict.KEY_MISUSED, final=True), Verdict.KEY_MISUSED),
    "2": (facts_of(final=True, turned_away=True, deduplicates=True, **RESENT), Outcome.SET_ASIDE),
    "2 after a write": (facts_of(final=True, turned_away=True, after_write=True, **RESENT), Outcome.IN_DOUBT),
    "2 needs a lost answer": (facts_of(final=True, turned_away=True), Outcome.FINAL),
    "2 needs more than a doubt": (facts_of(final=True, turned_away=True, alone=False), Outcome.FINAL),
    "3": (facts_of(final=True, **RESENT), Outcome.HELD),
    "4": (facts_of(final=True, deduplicates=True, after_write=True, **RESENT), Outcome.FINAL),
    "4 replaceable": (facts_of(final=True, replaceable=True), Outcome.FINAL),
    "4 not after a write": (facts_of(final=True, replaceable=True, after_write=True), Outcome.IN_DOUBT),
    "4 not after a doubt": (facts_of(final=True, replaceable=True, alone=False), Outcome.IN_DOUBT),
    "4 after a doubt that the decline answers": (
        facts_of(final=True, replaceable=True, deduplicates=True, not_applied=True, **DECLINED_AGAIN),
        Outcome.FINAL,
    ),
    "5": (facts_of(not_applied=True), Outcome.NOT_APPLIED),
    "5 not after a write": (facts_of(not_applied=True, after_write=True), Outcome.IN_DOUBT),
    "5 before a provider": (facts_of(by_stripe="declined", not_applied=True), Outcome.NOT_APPLIED),
    "6.1": (facts_of(refused_message=True), Outcome.NOT_APPLIED),
    "6.2": (facts_of(by_stripe="declined"), Outcome.FINAL),
    "6.2 not after a doubt": (facts_of(by_stripe="declined", **RESENT), Outcome.NOT_APPLIED),
    "6.2 repeated": (facts_of(by_stripe="declined", repeated=402, **RESENT), Outcome.FINAL),
    "6.2 not after other writes": (
        facts_of(by_stripe="declined", repeated=402, other_writes=True, **RESENT),
        Outcome.NOT_APPLIED,
    ),
    "6.3": (facts_of(by_stripe="refused"), Outcome.NOT_APPLIED),
    "6.4": (facts_of(repeated=500), Outcome.STUCK),
    "6.5": (facts_of(only_asks=True, by_model=True, **RESENT), Outcome.CLEARED),
    "6.5 not before an undo": (facts_of(only_asks=True, by_model=True, would_undo=True), Outcome.IN_DOUBT),
    "6.5 only for its failure": (facts_of(only_asks=True), Outcome.IN_DOUBT),
    "6.6": (facts_of(only_asks=True, cancelled=True, would_undo=True, **RESENT), Outcome.CLEARED),
    "6.6 only for a model": (facts_of(cancelled=True), Outcome.IN_DOUBT),
    "7 allows copies": (facts_of(**LOST | {"needs_key": False}), Outcome.IN_DOUBT),
    "7 has a key": (facts_of(**LOST, has_key=True), Outcome.IN_DOUBT),
    "7 a crash": (facts_of(**LOST, crashed=True), Outcome.IN_DOUBT),
    "8": (facts_of(**NOT_TAKEN), Outcome.IN_DOUBT),
    "8 not after a write": (facts_of(**NOT_TAKEN, seen_write=True), Outcome.NOT_RESENT),
    "8 not after a provider's write": (facts_of(**NOT_TAKEN, after_write=True), Outcome.NOT_RESENT),
    "9": (facts_of(needs_key=True, deduplicates=True, by_client=True), Outcome.IN_DOUBT),
    "9 not if cut off": (facts_of(**LOST, deduplicates=True), Outcome.NOT_RESENT),
    "10": (facts_of(needs_key=True, own_retry=True), Outcome.IN_DOUBT),
    "10 not a client's": (facts_of(needs_key=True, own_retry=True, by_client=True), Outcome.NOT_RESENT),
    "10 not after a write": (facts_of(needs_key=True, own_retry=True, seen_write=True), Outcome.NOT_RESENT),
    "10 not after a provider's write": (
        facts_of(needs_key=True, own_retry=True, after_write=True),
        Outcome.NOT_RESENT,
    ),
    "11": (facts_of(needs_key=True), Outcome.NOT_RESENT),
    "11 after row 2": (
        facts_of(needs_key=True, final=True, turned_away=True, after_write=True, **RESENT),
        Outcome.NOT_RESENT,
    ),
}


@pytest.mark.parametrize(("facts", "outcome"), ROWS.values(), ids=ROWS)
def test_each_row_of_the_table_gives_its_outcome(facts: Facts, outcome: Outcome | Verdict) -> None:
    assert decide(facts) is outcome


@pytest.mark.parametrize(
    "other",
    [{"alone": False}, {"id_is_read": True}, {"later_step": True}, {"by_stripe": None}, {"repeated": 402}],
    ids=str,
)
def test_only_a_repeated_400_spends_the_key_and_only_if_nothing_depends_on_it(
    other: dict[str, object],
) -> None:
    assert facts_of(**REPEATED_400).proof.spends_key
    assert not facts_of(**REPEATED_400 | other).proof.spends_key


@pytest.mark.parametrize(
    ("facts", "is_unsent"),
    [
        (facts_of(not_applied=True), True),
        (facts_of(unconnected=True), True),
        (facts_of(unconnected=True, after_write=True), False),
        (facts_of(not_applied=True, by_stripe="declined"), False),
        (facts_of(), False),
    ],
    ids=["refusal", "no connection", "after a write", "decline", "unknown"],
)
def test_the_task_may_take_only_a_refusal_or_no_connection_for_not_sent(
    facts: Facts, is_unsent: bool
) -> None:
    assert means_not_sent(facts, decide(facts)) is is_unsent


class Combination:
    """Stands in for ``Facts`` and ``Case``. It chooses a value only once a table or a test reads it."""

    answers_all = Facts.answers_all

    def __init__(self, chosen: Mapping[str, object], others: list[dict[str, object]]) -> None:
        self.chosen, self._others = dict(chosen), others
        vars(self).update(chosen)

    def __getattr__(self, name: str) -> object:
        if name == "proof":
            value = prove(self, **{sign: getattr(self, sign) for sign in SIGNS})
        else:
            value, *rest = VALUES[name]
            self._others += [self.chosen | {name: one} for one in rest]
            self.chosen[name] = value
        setattr(self, name, value)
        return value


def exhaust(check: Callable[[Combination], None]) -> None:
    """Check all combinations of ``VALUES``. One call covers those that differ only in what it never reads."""
    waiting, covered = [{}], 0
    while waiting:
        case = Combination(waiting.pop(), waiting)
        # ``stripe_refusals.refusal_of`` gives no verdict once a write may have been applied.
        if not (case.by_stripe and case.after_write):
            check(case)
        covered += math.prod(len(values) for name, values in VALUES.items() if name not in case.chosen)
    assert covered == math.prod(map(len, VALUES.values()))


def test_no_combination_of_facts_takes_a_guess_for_proof() -> None:
    def check(case: Combination) -> None:
        outcome = decide(case)
        if outcome in (Outcome.FINAL, Outcome.HELD, Outcome.SET_ASIDE, Outcome.NOT_APPLIED):
            assert case.final or case.not_applied or case.by_stripe or case.refused_message, case.chosen
        if outcome is Outcome.CLEARED:
            assert case.only_asks, case.chosen
        elif case.after_write:
            assert not means_not_sent(case, outcome), case.chosen
        if case.after_write and not case.alone:
            assert not case.answers_all, case.chosen
        if outcome is Outcome.FINAL and case.replaceable:
            assert case.alone or case.repeated == 402, case.chosen  # Another card may follow.
            assert not case.after_write, case.chosen
        if outcome is Outcome.STUCK or case.proof.spends_key:
            assert case.repeated, case.chosen

    exhaust(check)


def test_a_missing_key_only_ever_stops_the_resend_of_a_doubt() -> None:
    class With(SimpleNamespace):
        def __getattr__(self, name: str) -> object:
            return getattr(self.case, name)

    def check(case: Combination) -> None:
        keyed = decide(With(case=case, has_key=True))
        keyless = decide(With(case=case, **LOST, crashed=False, has_key=False, not_taken=False))
        assert keyless is (Outcome.NOT_RESENT if keyed is Outcome.IN_DOUBT else keyed), case.chosen

    exhaust(check)


@pytest.mark.history
def test_the_two_tables_decide_as_the_single_table_of_24f3d176(tmp_path: Path) -> None:
    """Delete this test with the first change to a row that is meant to change an outcome."""
    path = "effectlog/_core/effects/error_policy.py"
    unpack("24f3d176", tmp_path, path)
    text = (tmp_path / path).read_text(encoding="utf-8")
    single = ModuleType(__name__)
    exec(text.replace("client_errors.stripe_refusals", "providers.stripe_refusals"), vars(single))

    class AsThen:
        answers_all = single.Facts.answers_all

        def __init__(self, case: Combination) -> None:
            self.case = case

        def __getattr__(self, name: str) -> object:
            return getattr(self.case, name) or (name == "not_applied" and self.case.refused_message)

    def check(case: Combination) -> None:
        then = AsThen(case)
        before, now = single.decide(then), decide(case)
        spent = now is Outcome.NOT_APPLIED and case.proof.spends_key
        assert before.name == ("KEY_SPENT" if spent else now.name), case.chosen
        assert bool(single.means_not_sent(then, before)) == means_not_sent(case, now), case.chosen
        assert then.answers_all == case.answers_all, case.chosen

    exhaust(check)
