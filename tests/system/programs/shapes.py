"""Known programs that take two ways unless effectlog steps in. They depend on no seed."""

from __future__ import annotations

from system.programs.tree import Answer, Enqueue, Finally, Loop, Node, Own, Program, Race, Send, Task, Try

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
