"""Known programs that take two ways unless effectlog steps in. They depend on no seed."""

from __future__ import annotations

from dataclasses import replace

from system.programs.tree import (
    Answer,
    Call,
    Choice,
    EachCard,
    Enqueue,
    Finally,
    Loop,
    Node,
    Own,
    Program,
    Race,
    Send,
    Swap,
    Task,
    Try,
)

KILL = Own("own9", (Answer.KILLED_BEFORE,))
SAVE = Own("own8", (Answer.FAILS,))


def program(*body: Node, is_async: bool = False) -> Program:
    return Program(Task("main", body), is_async)


def fail_over(first: Node) -> Try:
    return Try((first,), "ConnectionRefusedError", (Send("op2"),))


def refund_or_ship(refund: Node, ship: Node) -> Program:
    return program(Try((SAVE,), "OwnError", (refund,), "raise"), ship)


SHAPES = {
    "refused-resend": program(fail_over(Send("op1", (Answer.LOST, Answer.REFUSED), refusal="final"))),
    "declared-fail-over": program(fail_over(Send("op1", (Answer.REFUSED,))), KILL),
    "undeclared-fail-over": program(fail_over(Send("op1", (Answer.REFUSED,), refusal="undeclared")), KILL),
    "clean-up": program(Finally((Send("op1", (Answer.REFUSED,)),), (Send("op2"),))),
    "refund": refund_or_ship(Send("op1"), Send("op2")),
    "refund-by-tasks": refund_or_ship(
        Task("task1", (Send("op2"),), "stacked"), Task("task3", (Send("op4"),), "once")
    ),
    "refund-by-enqueues": refund_or_ship(
        Enqueue(Task("task1", (Send("op2"),))), Enqueue(Task("task3", (Send("op4"),)))
    ),
    "refund-after-batch": program(
        Loop(
            "errors",
            (Send("op1", (Answer.REFUSED,)), Send("op2")),
            "Exception",
            "raise group",
            (Send("op3"),),
        )
    ),
    "refund-in-inner-task": program(
        Task("task1", (Try((SAVE,), "OwnError", (Send("op2"),), "raise"),)), Send("op3")
    ),
    "race": program(
        Race("race1", Send("op2", (Answer.SLOW,)), Send("op3"), (Send("op4"),), (Send("op5"),)),
        SAVE,
        is_async=True,
    ),
}


def lending(calls: str, *body: Node, **options) -> Program:
    """In ``calls``, ``bad1,good1`` lends two cards, and ``good1+`` also sets the flag."""
    lent = tuple(Call(tuple(word.rstrip("+").split(",")), word.endswith("+")) for word in calls.split())
    return Program(ignoring("main", *body), calls=lent, **options)


def ignoring(name: str, *body: Node, **options) -> Task:
    return Task(name, body, on_error="caller", ignores=True, **options)


def pay(*answers: Answer, card: str = "argument", **options) -> Send:
    return Send("op1", answers, card=card, **options)


def from_worker(called: Program) -> Program:
    return replace(called, main=Task("main", (replace(called.main, name="task7"),)), executed_by="a worker")


LENT_SHAPES = {
    "another-card": lending("bad1 bad1 good1 good2", pay(), SAVE, Send("op2")),
    "card-in-doubt": lending("good1 good2", pay(Answer.KILLED_AFTER)),
    "lost-decline": lending("bad1 good1", pay(Answer.LOST)),
    "card-in-key": lending("good1 good2", pay(card="in key"), SAVE),
    "key-in-doubt": lending("good1 good2", pay(Answer.KILLED_AFTER, card="in key")),
    "card-in-run-key": lending("good1 good2", ignoring("task2", pay(), card_in_key=True), KILL),
    "reordered-cards": lending("good1,good2 good2,good1", EachCard(pay(card="in key")), SAVE),
    "card-after-invoice": lending("bad1 good1", Try((pay(),), "Declined", (Send("op2"),)), SAVE),
    "other-branch": lending("good1 good1+", Choice((Send("op1"),), (Send("op2"),)), KILL),
    "other-enqueue": lending(
        "good1 good1+",
        Choice((Enqueue(Task("task1", (Send("op2"),))),), (Enqueue(Task("task3", (Send("op4"),))),)),
        SAVE,
    ),
    "card-from-worker": from_worker(lending("bad1 good1 good2", pay(Answer.OK, Answer.LOST, policy="hold"))),
    # Each of the rest broke a draft of ``ignore=``.
    "reordered-steps": lending("good1 good2+", Swap((pay(card="in key"),), (Send("op2"),)), SAVE),
    "missed-fallback": lending(
        "good1,good2 good1 good1",
        EachCard(pay(Answer.REFUSED, card="in key"), "(Declined, ConnectionRefusedError)"),
        SAVE,
    ),
    "racing-declines": lending("bad1 bad2 " * 6, pay(), executed_by="two callers"),
    "racing-holds": lending("good1", pay(*[Answer.DROPPED] * 6, policy="hold"), executed_by="two callers"),
    "many-inner-declines": lending("bad1 bad2 " * 6, ignoring("task2", pay())),
}
"""Some call finishes each of these on one way."""
