"""Danger: a request overtakes a step that has happened, or a harmless one is taken for another way."""

from __future__ import annotations

import pytest

from effectlog._core.effects.determinism.divergence_rule import EarlierStep, Intent, missed_steps

RESEND = {"tried": (1, 5)}
FOLLOWED = RESEND | {"followed": True}
CASES = {
    # What is known of the request "pay". Then the steps that the attempt hasn't come past, as
    # NAME@ATTEMPT.TIME, with "?" for a minor one. Then those that count by default, and under "hold".
    "nothing is ahead": ({}, "", "", ""),
    "a new step skips a refund": ({}, "refund@1.6", "refund", "refund"),
    "a new step skips steps of two attempts": ({}, "a@1.6 b@2.1", "a b", "a b"),
    "only the first few are returned": ({}, "a@1.1 b@1.2 c@1.3 d@1.4 e@1.5", "a b c d", "a b c d"),
    "a resend overtakes its fallback": (RESEND, "other@1.6", "other", "other"),
    "a coarse clock gives both one time": (RESEND, "other@1.5", "other", "other"),
    "a resend skips what preceded it": (RESEND, "reserve@1.4", "", ""),
    "only the reaction is named": (FOLLOWED, "reserve@1.4 other@1.6", "other", "other"),
    "the clock was set back before the fallback": (FOLLOWED, "other@1.2", "other", "other"),
    "the clock was set back before the next attempt": (RESEND, "other@2.1", "other", "other"),
    "an earlier resend was checked against the step": (FOLLOWED | {"tried": (2, 5)}, "other@1.6", "", ""),
    "the step was reported": ({"excused": 1}, "refund@1.6", "", ""),
    "a newer step was not": ({"excused": 1}, "refund@1.6 again@2.7", "again", "again"),
    "the task has asked for the resend": (FOLLOWED | {"excused": 1}, "pay@1.6", "", ""),
    "a later attempt has not asked for it": (FOLLOWED | {"excused": 1}, "pay@2.6", "pay", "pay"),
    "a signal came early": (RESEND, "signal?@1.6", "", ""),
    "a new step skips a minor one": ({}, "mail?@1.6", "", ""),
    "a signal has replaced the request": (FOLLOWED, "signal?@1.6", "signal", "signal"),
    "one minor step follows another of its kind": (FOLLOWED, "pay?@1.6", "", ""),
    "a sibling waits for the pool": (RESEND | {"concurrent": True}, "item@1.6", "", "item"),
    "a concurrent call has had a fallback": (FOLLOWED | {"concurrent": True}, "other@1.6", "other", "other"),
    "a loop skips its finished items": ({"resumed_at": (1, 5)}, "item@1.4", "", "item"),
    "it skips a later step too": ({"resumed_at": (1, 5)}, "item@1.4 refund@1.6", "refund", "item refund"),
    "a retried item takes its second step": ({"in_batch": True}, "item@1.6 pay@1.7", "", "item pay"),
    "a batch goes on behind its refund": ({"in_batch": True}, "refund@1.6", "refund", "refund"),
}


def step(word: str) -> EarlierStep:
    name, _, place = word.partition("@")
    attempt, time = map(int, place.split("."))
    return EarlierStep((attempt, time), word, name.rstrip("?"), word, minor="?" in name)


@pytest.mark.parametrize("name", CASES)
def test_which_steps_a_request_misses(name: str) -> None:
    known, ahead, *expected = CASES[name]
    intent, steps = Intent("pay", **known), [step(word) for word in ahead.split()]
    found = [missed_steps(intent, steps, strict=strict) for strict in (False, True)]
    assert [" ".join(one.name for one in missed) for missed in found] == expected
