"""Danger: the oracle accepts what bare Python can't do, or blames effectlog for what it can."""

from __future__ import annotations

import pytest
from system.programs.history import Event, Kind
from system.programs.oracle import Verdict, judge
from system.programs.tree import (
    APPLYING,
    Answer,
    Call,
    Choice,
    EachCard,
    Enqueue,
    Finally,
    Gather,
    Loop,
    Own,
    Program,
    Race,
    Send,
    Swap,
    Task,
    Timeout,
    Try,
)

A, B, C, D = map(Send, "abcd")
REFUSAL = "ConnectionRefusedError"
SEQUENCE = A, B
FAIL_OVER = (Try((A,), REFUSAL, (B,)),)
CATCH_ALL = (Try((A,), "Exception", (B,)),)
ALERT = (Try((A,), "Exception", (Send("b", alert=True),), "raise"),)
CLEAN_UP = (Finally((A,), (B,)),)
REFUND = Try((Own("save"),), "OwnError", (A,), "raise"), B
BATCH = (Loop("errors", (A, B), REFUSAL, "raise group"),)
BATCH_REFUND = (Loop("errors", (A, B), REFUSAL, "raise group", (C,)),)
RACE = (Race("race", A, B, (C,), (D,)),)
TIMEOUT = (Try((Timeout("limit", (A, B)),), "TimeoutError", (C,)),)
GATHER = (Finally((Gather("both", (A,), (B,), "gather"),), (C,)),)
THREADS = (Finally((Gather("both", (A,), (B,), "threads"),), (C,)),)
INNER = (Try((Task("inner", (A,)),), REFUSAL, (B,)),)
ONCE = (Try((Task("inner", (A,), "once"),), REFUSAL, (B,)),)
UNDO = (Task("inner", (Send("a", undo=C), B), on_error="undo"),)
CHILD = Enqueue(Task("child", (A,))), B
CHILD_REFUND = (Try((B,), REFUSAL, CHILD[:1], "raise"),)

CASES = {
    "no fault": (SEQUENCE, "a b =ab", Verdict.RIGHT),
    "a retry": (SEQUENCE, "a b:refused b =ab", Verdict.RIGHT),
    "a decline ends the task": (SEQUENCE, "a b:declined !failed", Verdict.RIGHT),
    "an outage ends the task": (SEQUENCE, "a b:refused !failed", Verdict.GAVE_UP),
    "a repeat": (SEQUENCE, "a:lost a b =ab", Verdict.TWICE),
    "no approval excuses a repeat": (SEQUENCE, "a a!approved a b =ab", Verdict.TWICE),
    "the last step is missing": (SEQUENCE, "a =ab", Verdict.INCOMPLETE),
    "the first step is missing": (SEQUENCE, "b =ab", Verdict.UNANNOUNCED),
    "steps change places": (SEQUENCE, "b a =ab", Verdict.OUT_OF_ORDER),
    "a failure without a cause": (SEQUENCE, "a b !failed", Verdict.WRONG_RESULT),
    "no end": (SEQUENCE, "a !stuck", Verdict.NEVER_FINISHES),
    "an approval of nothing": (SEQUENCE, "a b!approved b =ab", Verdict.NEEDLESS_ALARM),
    "a fail-over": (FAIL_OVER, "a:refused b =b", Verdict.RIGHT),
    "a fail-over without a refusal": (FAIL_OVER, "a:dropped b =b", Verdict.UNANNOUNCED),
    "a refused resend": (FAIL_OVER, "a:lost a:refused b =b", Verdict.UNANNOUNCED),
    "both pay before an approval": (FAIL_OVER, "a:refused b a a!approved =a", Verdict.UNANNOUNCED),
    "both pay after an approval": (FAIL_OVER, "a:refused b a!approved a =a", Verdict.ANNOUNCED),
    "both pay after a rejection": (FAIL_OVER, "a:refused b a!rejected a =a", Verdict.UNANNOUNCED),
    "a fallback after a lost answer": (CATCH_ALL, "a:lost b =b", Verdict.RIGHT),
    "the result hides that fallback": (CATCH_ALL, "a:lost b =a", Verdict.WRONG_RESULT),
    "a fallback after a denial": (CATCH_ALL, "a!denied b =b", Verdict.RIGHT),
    "an alert": (ALERT, "a:refused b a =a", Verdict.RIGHT),
    "work before its clean-up": (CLEAN_UP, "a:lost b =ab", Verdict.RIGHT),
    "work behind its clean-up": (CLEAN_UP, "a:refused b a =ab", Verdict.UNANNOUNCED),
    "refunded and shipped": (REFUND, "save:fails a save b =b", Verdict.UNANNOUNCED),
    "refunded and stopped": (REFUND, "save:fails a save b!rejected !failed", Verdict.STOPPED),
    "a batch retries an item": (BATCH, "a:refused b a =ab", Verdict.RIGHT),
    "an item behind its batch's refund": (BATCH_REFUND, "a:refused b c a =ab", Verdict.UNANNOUNCED),
    "the left wins": (RACE, "a c b =c", Verdict.RIGHT),
    "the right wins": (RACE, "b d =d", Verdict.RIGHT),
    "both win": (RACE, "a b d c =c", Verdict.UNANNOUNCED),
    "a timeout": (TIMEOUT, "a:slow limit!expired c =c", Verdict.RIGHT),
    "work after its timeout": (TIMEOUT, "a:slow limit!expired c b =ab", Verdict.UNANNOUNCED),
    "branches in any order": (GATHER, "b a c =abc", Verdict.RIGHT),
    "a gather leaves a branch behind": (GATHER, "a:declined c b !failed", Verdict.RIGHT),
    "a pool waits for its threads": (THREADS, "a:declined c b !failed", Verdict.UNANNOUNCED),
    "a call keeps the error's class": (INNER, "a:refused b =b", Verdict.RIGHT),
    "once hides the error's class": (ONCE, "a:refused b =b", Verdict.UNANNOUNCED),
    "an undo": (UNDO, "a b:refused c !failed", Verdict.RIGHT),
    "a forgotten undo": (UNDO, "a b:declined !failed", Verdict.INCOMPLETE),
    "work behind an undo": (UNDO, "a b:refused c b =ab", Verdict.UNANNOUNCED),
    "a child comes late": (CHILD, "child b a =b", Verdict.RIGHT),
    "a child refunds": (CHILD_REFUND, "b:refused child b a =b", Verdict.UNANNOUNCED),
    "a child fails to refund": (CHILD_REFUND, "b:refused child a:declined b =b", Verdict.RIGHT),
    "a child is lost": (CHILD, "child b =b", Verdict.INCOMPLETE),
}
"""``a`` succeeds, ``a:lost`` gets that answer, ``a!denied`` is that event, and ``=ab`` is the result."""

PAY = (Send("a", card="argument"),)
INVOICE = (Try((EachCard(*PAY),), "Declined", (B,)),)
CHOICES = Choice((A,), (B,)), Choice((C,), (D,))
INNER_CHOICE = Task("inner", CHOICES[:1], ignores=True), CHOICES[1]
SWAP = (Swap((A,), (B,)),)
LENT_CASES = {
    "another card after a decline": (PAY, "x1/a:bad_card y2/a =a", Verdict.RIGHT),
    "another card after a lost answer": (PAY, "x1/a:lost y2/a =a", Verdict.TWO_CARDS),
    "two cards under one operation id": (PAY, "x1/a:bad_card y1/a =a", Verdict.TWO_CARDS),
    "two cards after an approval": (PAY, "x1/a a!approved y2/a =a", Verdict.ANNOUNCED),
    "one card twice after an approval": (PAY, "x1/a a!approved x2/a =a", Verdict.TWICE),
    "a decline stays": (PAY, "x1/a:bad_card !failed", Verdict.BLOCKED),
    "a call hangs": (PAY, "x1/a !stuck", Verdict.NEVER_FINISHES),
    "the decline of another call": (PAY, "x1/a:bad_card x!declined y2/a =a", Verdict.FOREIGN_DECLINE),
    "a stored password": (PAY, "x1/a !leaked =a", Verdict.LEAKED),
    "an invoice after declines": (INVOICE, "x1/a:bad_card y2/a:bad_card b =b", Verdict.RIGHT),
    "a card after the invoice": (INVOICE, "x1/a:bad_card b y2/a =a", Verdict.UNANNOUNCED),
    "the flag is set": (CHOICES, "a c =ac", Verdict.RIGHT),
    "the flag changes in time": (CHOICES, "a:refused b d =bd", Verdict.RIGHT),
    "the flag changes too late": (CHOICES, "a d =ad", Verdict.UNANNOUNCED),
    "both branches in a failed run": (CHOICES, "a b !failed", Verdict.UNANNOUNCED),
    "an inner task had another flag": (INNER_CHOICE, "a d =ad", Verdict.RIGHT),
    "one order": (SWAP, "a b =ab", Verdict.RIGHT),
    "the other order": (SWAP, "b a =ab", Verdict.RIGHT),
}
"""``x1/a`` is a request with the card ``x`` and the operation id ``1``."""


def events_of(word: str) -> list[Event]:
    if "/" in word:
        (card, operation), request = word.split("/")
        *applied, answer = events_of(request)
        applied = [event._replace(detail=operation) for event in applied]
        return [Event(Kind.CARD, answer.name, [card, operation]), *applied, answer]
    if word.startswith("="):
        return [Event(Kind.RETURNED, "main", list(word[1:]))]
    if "!" in word:
        name, kind = word.split("!")
        return [Event(Kind[kind.upper()], name, "main")]
    name, _, given = word.partition(":")
    answer = Answer[given.upper() or "OK"]
    applied = [Event(Kind.APPLIED, name)] if answer in APPLYING and name != "save" else []
    return [*applied, Event(Kind.ANSWER, name, answer)]


@pytest.mark.parametrize("case", CASES)
def test_the_verdict_on_a_history(case: str) -> None:
    body, history, verdict = CASES[case]
    events = [event for word in history.split() for event in events_of(word)]
    assert judge(Program(Task("main", body)), events) is verdict


@pytest.mark.parametrize("case", LENT_CASES)
def test_the_verdict_on_a_history_with_lent_values(case: str) -> None:
    body, history, verdict = LENT_CASES[case]
    events = [event for word in history.split() for event in events_of(word)]
    assert judge(Program(Task("main", body, ignores=True), calls=(Call(),)), events) is verdict
