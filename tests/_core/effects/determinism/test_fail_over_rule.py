"""Danger: after a task's error, a replaced effect is sent again, or one that the task waits for is not."""

from __future__ import annotations

import pytest

from effectlog._core.effects.determinism.fail_over_rule import Failure, LaterStep, decide

CASES = {
    # What the attempt did, in order. "a!" is a refusal of a, "a?" another error, and "b" an applied step.
    # "b<a" began in the handler of a's latest error, or in a ``finally`` that this error passed.
    # "~" is beside the body, "=" replayed, and "+" overtaken. A step with a "?" later on is in doubt.
    # Then the errors that the task has raised, and the effects that are sent again.
    "the receipt times out": ("a! b receipt receipt?", "receipt", ""),
    "the receipt is refused": ("a! b<a receipt!", "receipt", "receipt"),
    "the fallback's answer is lost": ("a! b<a b?", "b", ""),
    "three tries came first": ("a! a! a! b receipt?", "receipt", ""),
    "an alert reports the receipt's error": ("a! b receipt? alert<receipt", "receipt", ""),
    "the task repeats the receipt, and raises the last error": (
        "a! b receipt! receipt!",
        "receipt",
        "receipt",
    ),
    "the fail-over is in the handler of the task's error": ("ship? a! b<a<ship", "ship", ""),
    "a sibling goes on while the receipt's error passes": ("a! b ~receipt? ~other", "receipt", ""),
    "the body goes on while a background task fails": ("a! b ~receipt? other", "receipt", ""),
    "an earlier order has failed over": ("a! b c! d!", "d", "c d"),
    "both are down": ("a! b!", "b", "a b"),
    "both are down, and the task raises the first error": ("a! b!", "a", "a b"),
    "both are down, and the task raises its own error": ("a! b!", "", "a b"),
    "both are down, and an alert says so": ("a! b! alert<b", "b", "a b"),
    "an alert can't be told from a payment": ("a! alert<a b!", "b", "b"),
    "an alert or a fallback precedes the re-raise": ("a! b<a", "a", "a"),
    "a fallback on a thread precedes the re-raise": ("~a! ~b<a", "a", "a"),
    "a fallback precedes a later re-raise": ("a! b", "a", "a"),
    "the effect's own doubt replaces nothing": ("a! a a?", "a", "a"),
    "a pool goes on while the error passes": ("~a! ~b", "a", "a"),
    "a loop raises its own error": ("a! b c! d", "", "a c"),
    "a loop raises its first error": ("a! b c! d", "a", "a c"),
    "a loop raises a kept error that is no refusal": ("a? b c! d", "a", "c"),
    "a loop raises its last error, which looks like a receipt's": ("a! b c!", "c", "c"),
    "a loop raises a group": ("a! b c! d", "[a c]", "a c"),
    "a group has lost answers": ("a a? b c c? d", "[a c]", ""),
    "a replay raises a group before it has reached the fallback": ("=+a!", "[a]", "a"),
    "a group leaves out a fail-over": ("a! b c! d", "[c]", "c"),
    "a group has the fallback's lost answer too": ("a! b b?", "[a b]", "a"),
    "a lock is released while the error passes": ("a! b! unlock<b", "b", "a b"),
    "a context manager falls back": ("a! b<a receipt!", "receipt", "receipt"),
    "a task group wraps a fallback's re-raise": ("~a! ~b<a", "[a]", "a"),
    "a sibling fails before the replay has reached the fallback": ("~=+a! ~other?", "other", ""),
    "new code lets the replayed error pass": ("=+a!", "a", "a"),
    "a replay ends in the task's own error": ("=+a!", "", "a"),
    "a replayed refusal precedes a new one": ("=a! b!", "b", "a b"),
    "a replayed error precedes a new refusal that is lifted": ("~=a! ~b!", "a", "a b"),
    "a replayed error precedes a new refusal that stays": ("~=a! ~b! ~c", "a", "a"),
}
COLLECTED = {
    "a loop raises a group": "a c",
    "a group has lost answers": "a c",
    "a group leaves out a fail-over": "c",
    "a group has the fallback's lost answer too": "b",
}
"""The effects whose resend doesn't count as another way."""
WITHOUT_A_TRY = {
    "a replay raises a group before it has reached the fallback",
    "new code lets the replayed error pass",
    "a replayed error precedes a new refusal that is lifted",
}


@pytest.mark.parametrize("name", CASES)
def test_which_effects_are_sent_again(name: str) -> None:
    history, raised, expected = CASES[name]
    refusals, latest, steps = {}, {}, []
    for at, word in enumerate(history.split()):
        key, *handlers = word.strip("~=+!?").split("<")
        if word[-1] in "!?":
            latest[key] = Failure(at, key, "~" not in word, "=" in word, "+" in word)
            if word[-1] == "!":
                refusals.setdefault(key, latest[key])
        else:
            handles = [latest[one].at for one in handlers]
            steps.append(LaterStep(at, key, "~" not in word, handles, f"{key}?" in history.split()))
    ending = [latest[key]._replace(grouped="[" in raised) for key in raised.strip("[]").split()]
    decision = decide([*refusals.values()], steps, ending, strict=False)
    assert " ".join(decision.resend) == expected
    assert " ".join(decision.collected) == COLLECTED.get(name, "")
    assert decision.uses_attempt == (name not in WITHOUT_A_TRY)


@pytest.mark.parametrize(
    # The sites of the steps that follow a failure at site 1, and whether all are its loop's.
    ("sites", "in_body", "by_default", "strictly"),
    [
        ([1], True, True, True),
        ([1, 1, 2], True, False, False),
        ([1, 2, 1, 2], True, True, False),
        ([1], False, True, False),
    ],
    ids=["another item", "a refund after the loop", "items of two steps", "a sibling"],
)
def test_a_group_excuses_only_the_loops_own_steps(
    sites: list[int], in_body: bool, by_default: bool, strictly: bool
) -> None:
    failed = [Failure(0, "a", in_body, grouped=True, site=1)]
    steps = [LaterStep(at, str(at), in_body, site=site) for at, site in enumerate(sites, 1)]
    found = [bool(decide(failed, steps, failed, strict=strict).collected) for strict in (False, True)]
    assert found == [by_default, strictly]
