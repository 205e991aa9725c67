"""Danger: an error is taken for proof that it doesn't give, or the table says otherwise than the code."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import pytest
from msgspec.structs import fields, replace

from effectlog._base.contract import Verdict
from effectlog._core.effects.error_policy import Facts, Outcome, decide, means_not_sent

RESENT = {"alone": False, "after_lost": True}
REPEATED_400 = {"by_stripe": "refused", "repeated": 400}
LOST = {"needs_key": True, "cut_off": True, "by_client": True}
NOT_TAKEN = {"needs_key": True, "not_taken": True, "by_client": True}
ABOUT_COPIES = (
    "crashed",
    "not_taken",
    "cut_off",
    "by_client",
    "seen_write",
    "has_key",
    "needs_key",
    "own_retry",
)
ROWS = {
    "1 exists": (Facts(verdict=Verdict.APPLIED, final=True), Verdict.APPLIED),
    "1 in flight": (Facts(verdict=Verdict.IN_FLIGHT, final=True), Verdict.IN_FLIGHT),
    "1 another one": (Facts(verdict=Verdict.KEY_MISUSED, final=True), Verdict.KEY_MISUSED),
    "2": (Facts(final=True, turned_away=True, deduplicates=True, **RESENT), Outcome.SET_ASIDE),
    "2 after a write": (Facts(final=True, turned_away=True, after_write=True, **RESENT), Outcome.IN_DOUBT),
    "2 needs a lost answer": (Facts(final=True, turned_away=True), Outcome.FINAL),
    "3": (Facts(final=True, **RESENT), Outcome.HELD),
    "4": (Facts(final=True, deduplicates=True, after_write=True, **RESENT), Outcome.FINAL),
    "4 replaceable": (Facts(final=True, replaceable=True), Outcome.FINAL),
    "4 not after a write": (Facts(final=True, replaceable=True, after_write=True), Outcome.IN_DOUBT),
    "4 not after a doubt": (Facts(final=True, replaceable=True, alone=False), Outcome.IN_DOUBT),
    "5": (Facts(by_stripe="declined"), Outcome.FINAL),
    "5 not after a doubt": (Facts(by_stripe="declined", **RESENT), Outcome.NOT_APPLIED),
    "5 not if declared": (Facts(by_stripe="declined", not_applied=True), Outcome.NOT_APPLIED),
    "5 repeated": (Facts(by_stripe="declined", repeated=402, **RESENT), Outcome.FINAL),
    "5 not after other writes": (
        Facts(by_stripe="declined", repeated=402, other_writes=True, **RESENT),
        Outcome.NOT_APPLIED,
    ),
    "6": (Facts(**REPEATED_400), Outcome.KEY_SPENT),
    "6 not after a doubt": (Facts(**REPEATED_400, alone=False), Outcome.NOT_APPLIED),
    "6 not for a ledger": (Facts(**REPEATED_400, id_is_read=True), Outcome.NOT_APPLIED),
    "6 not after a fallback": (Facts(**REPEATED_400, later_step=True), Outcome.NOT_APPLIED),
    "7 declared": (Facts(not_applied=True), Outcome.NOT_APPLIED),
    "7 by Stripe": (Facts(by_stripe="refused"), Outcome.NOT_APPLIED),
    "7 not after a write": (Facts(not_applied=True, after_write=True), Outcome.IN_DOUBT),
    "8": (Facts(repeated=500), Outcome.STUCK),
    "9": (Facts(only_asks=True, by_model=True, **RESENT), Outcome.CLEARED),
    "9 not before an undo": (Facts(only_asks=True, by_model=True, would_undo=True), Outcome.IN_DOUBT),
    "10": (Facts(only_asks=True, cancelled=True, would_undo=True, **RESENT), Outcome.CLEARED),
    "10 only for a model": (Facts(cancelled=True), Outcome.IN_DOUBT),
    "11 allows copies": (Facts(**LOST | {"needs_key": False}), Outcome.IN_DOUBT),
    "11 has a key": (Facts(**LOST, has_key=True), Outcome.IN_DOUBT),
    "11 a crash": (Facts(**LOST, crashed=True), Outcome.IN_DOUBT),
    "12": (Facts(**NOT_TAKEN), Outcome.IN_DOUBT),
    "12 not after a write": (Facts(**NOT_TAKEN, seen_write=True), Outcome.NOT_RESENT),
    "13": (Facts(needs_key=True, deduplicates=True, by_client=True), Outcome.IN_DOUBT),
    "13 not if cut off": (Facts(**LOST, deduplicates=True), Outcome.NOT_RESENT),
    "14": (Facts(needs_key=True, own_retry=True), Outcome.IN_DOUBT),
    "14 not a client's": (Facts(needs_key=True, own_retry=True, by_client=True), Outcome.NOT_RESENT),
    "14 not after a write": (Facts(needs_key=True, own_retry=True, seen_write=True), Outcome.NOT_RESENT),
    "15": (Facts(needs_key=True), Outcome.NOT_RESENT),
    "15 after row 2": (
        Facts(needs_key=True, final=True, turned_away=True, after_write=True, **RESENT),
        Outcome.NOT_RESENT,
    ),
}


@pytest.mark.parametrize(("facts", "outcome"), ROWS.values(), ids=ROWS)
def test_each_row_of_the_table_gives_its_outcome(facts: Facts, outcome: Outcome | Verdict) -> None:
    assert decide(facts) is outcome


def possible_facts() -> Iterator[Facts]:
    """Yield every combination of facts, without a contract's verdict, a model or a missing key."""
    values = {one.name: (False, True) for one in fields(Facts) if one.type is bool}
    values |= {"only_asks": (False,), "by_model": (True,), "cancelled": (True,), "would_undo": (False,)}
    values |= dict.fromkeys(ABOUT_COPIES, (False,))
    values |= {"by_stripe": (None, "declined", "refused"), "repeated": (0, 400, 402, 500)}
    for combination in itertools.product(*values.values()):
        facts = Facts(**dict(zip(values, combination, strict=True)))
        both = (facts.alone and facts.after_lost) or (facts.by_stripe and facts.after_write)
        if not both:
            yield facts


def test_no_combination_of_facts_takes_a_guess_for_proof() -> None:
    for facts in possible_facts():
        outcome = decide(facts)
        if not (facts.final or facts.not_applied or facts.by_stripe):
            assert outcome in (Outcome.IN_DOUBT, Outcome.STUCK), facts
        if facts.after_write:
            assert outcome not in (Outcome.NOT_APPLIED, Outcome.SET_ASIDE, Outcome.KEY_SPENT), facts
            assert not means_not_sent(facts, outcome), facts
        if facts.after_write and not facts.alone:
            assert not facts.answers_all, facts
        if facts.replaceable and outcome is Outcome.FINAL:
            assert facts.alone or facts.repeated == 402, facts  # Another card may follow.
            assert not facts.after_write, facts
        if not facts.repeated:
            assert outcome not in (Outcome.KEY_SPENT, Outcome.STUCK), facts


def test_a_missing_key_only_ever_stops_the_resend_of_a_doubt() -> None:
    for facts in possible_facts():
        outcome, keyless = decide(facts), decide(replace(facts, **LOST))
        assert keyless is (Outcome.NOT_RESENT if outcome is Outcome.IN_DOUBT else outcome), facts
