"""A program as a tree, with the faults that it will meet. Each name stands in one place of the tree."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import Literal


class Answer(StrEnum):
    """What happens to one request, or to one execution of the task's own code."""

    OK = "ok"
    REFUSED = "refused"
    DECLINED = "declined"
    BAD_CARD = "card declined"
    LOST = "answer lost"
    DROPPED = "request lost"
    SLOW = "slow"
    STALLED = "slow, and request lost"
    KILLED_BEFORE = "killed before"
    KILLED_AFTER = "killed after"
    FAILS = "fails"


APPLYING = {Answer.OK, Answer.LOST, Answer.SLOW, Answer.KILLED_AFTER}
KILLING = {Answer.KILLED_BEFORE, Answer.KILLED_AFTER}
DELAYING = {Answer.SLOW, Answer.STALLED}
Caught = Literal["Exception", "ConnectionRefusedError", "Declined", "TimeoutError", "OwnError"]


class Node:
    """A field's default is its plainest value, which shrinking tries."""


Block = tuple[Node, ...]


@dataclass(frozen=True)
class Send(Node):
    """An operation at the destination. Once its ``answers`` are used up, every request succeeds."""

    name: str
    answers: tuple[Answer, ...] = ()
    policy: Literal["resend", "hold", "look up", "look up with a contract"] = "resend"
    refusal: Literal["not_applied", "final", "undeclared"] = "not_applied"
    retry: Literal["effect", "loop"] | None = None
    approval: Literal["approve", "reject"] | None = None
    undo: Send | None = None
    alert: bool = False
    card: Literal["argument", "in key"] | None = None
    """How a payment gets the lent card. It is one operation, whichever card pays."""


@dataclass(frozen=True)
class Own(Node):
    """The task's own code, such as saving an order. No record says how it ended."""

    name: str
    answers: tuple[Answer, ...] = ()


@dataclass(frozen=True)
class Signal(Node):
    """A wait for a signal. Unless that is sent ``early``, the run is parked first."""

    name: str
    early: bool


@dataclass(frozen=True)
class Try(Node):
    body: Block
    catches: Caught
    handler: Block
    then: Literal["go on", "raise", "raise own"] = "go on"


@dataclass(frozen=True)
class Finally(Node):
    body: Block
    clean_up: Block


@dataclass(frozen=True)
class Steps(Node):
    """A loop's item that takes several operations."""

    name: str
    body: tuple[Send, ...]


@dataclass(frozen=True)
class Loop(Node):
    """A batch of independent items, which collects their errors."""

    name: str
    items: tuple[Send | Steps | Task, ...]
    catches: Caught
    then: Literal["go on", "raise group", "raise first", "raise own"] = "go on"
    if_errors: Block = ()


@dataclass(frozen=True)
class Gather(Node):
    name: str
    left: Block
    right: Block
    how: Literal["gather", "task group", "threads"]


@dataclass(frozen=True)
class Race(Node):
    """Two requests at once. The first to end chooses the branch."""

    name: str
    left: Send
    right: Send
    if_left: Block
    if_right: Block
    fact: bool = False
    cancels: bool = False


@dataclass(frozen=True)
class Timeout(Node):
    name: str
    body: Block


@dataclass(frozen=True)
class Choice(Node):
    """The lent flag picks a branch."""

    if_set: Block
    otherwise: Block


@dataclass(frozen=True)
class Swap(Node):
    """The lent flag reverses the order of two blocks."""

    first: Block
    second: Block

    def as_choice(self) -> Choice:
        return Choice(self.second + self.first, self.first + self.second)


@dataclass(frozen=True)
class EachCard(Node):
    """Tries one payment with each lent card, until one pays."""

    payment: Send | Task
    catches: Literal["Declined", "(Declined, ConnectionRefusedError)"] = "Declined"


@dataclass(frozen=True)
class Task(Node):
    """A task, and its call. A ``stacked`` one has both decorators on one function, if its body allows it."""

    name: str
    body: Block
    how: Literal["call", "once", "stacked"] = "call"
    on_error: Literal["retry", "caller", "undo"] = "retry"
    ignores: bool = False
    """Whether it takes the lent values, and lists them in ``ignore=``."""
    card_in_key: bool = False


@dataclass(frozen=True)
class Enqueue(Node):
    task: Task


@dataclass(frozen=True)
class Call(Node):
    """The values that one call lends. Outside ``EachCard``, a payment uses the first card."""

    cards: tuple[str, ...] = ("good1",)
    flag: bool = False
    hasty: bool = False
    """Whether the next call comes before the operator does."""


@dataclass(frozen=True)
class Program(Node):
    main: Task
    is_async: bool = False
    executed_by: Literal["a caller", "a worker", "two callers"] = "a caller"
    shares_functions: bool = False
    """Whether operations with the same options are calls of one function, as in ``charge(provider)``."""
    calls: tuple[Call, ...] = ()
    """The first calls, if a task has ``ignore=``. A main task without it reads one in each attempt."""
    renews_operations: bool = False
    """Whether the operator adds ``new_operation=True`` to ``NotApplied``."""


def children(node: Node) -> Iterator[Node]:
    for value in vars(node).values():
        parts = value if isinstance(value, tuple) else (value,)
        yield from (part for part in parts if isinstance(part, Node))


def find(node: Node, kind, *, in_inner_tasks: bool = True) -> Iterator:
    """Yield the nodes of this kind beneath ``node``, each after its own parts."""
    for child in children(node):
        if in_inner_tasks or not isinstance(child, Task):
            yield from find(child, kind, in_inner_tasks=in_inner_tasks)
        if isinstance(child, kind):
            yield child
