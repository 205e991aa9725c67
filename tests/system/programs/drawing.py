"""Draws a program from a seed. Faults are far more frequent than in the field."""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass, replace

from system.programs.tree import (
    Answer,
    Block,
    Enqueue,
    Finally,
    Gather,
    Loop,
    Node,
    Own,
    Program,
    Race,
    Send,
    Signal,
    Steps,
    Task,
    Timeout,
    Try,
)

DEEPEST = 3
ENOUGH_NAMES = 10
"""After this many, only leaves are added. In a large program, an early fault leaves the rest unreached."""
FAULTS = {
    (Answer.REFUSED,): 9,
    (Answer.LOST,): 2,
    (Answer.DROPPED,): 2,
    (Answer.DECLINED,): 1.5,
    (Answer.KILLED_BEFORE,): 1.5,
    (Answer.KILLED_AFTER,): 2,
    # An outage begins by cutting off a request.
    (Answer.LOST, Answer.REFUSED): 2,
    (Answer.KILLED_AFTER, Answer.REFUSED): 1,
}
CATCHES = {"ConnectionRefusedError": 6, "Exception": 5, "Declined": 1, "TimeoutError": 1}


def draw(seed: int) -> Program:
    return Drawing(seed).program()


@dataclass(frozen=True)
class Place:
    """What surrounds a node."""

    depth: int = 0
    guarded: bool = False
    """A handler or a clean-up follows, so a fault here is worth more."""
    concurrent: bool = False
    hurried: bool = False
    """A timeout or a race makes a slow answer matter."""
    undoes: bool = False


class Drawing:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.names = 0
        self.is_async = self.chance(0.6)
        self.shared_options = self.options() if self.chance(0.3) else None

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def pick(self, weights: dict):
        return self.random.choices(list(weights), list(weights.values()))[0]

    def name(self, prefix: str) -> str:
        self.names += 1
        return f"{prefix}{self.names}"

    def program(self) -> Program:
        on_error = self.pick({"retry": 5, "caller": 4, "undo": 1.5})
        place = Place(undoes=on_error == "undo")
        before = [self.node(place)] if self.chance(0.3) else []
        middle = self.compound(place)
        # A fault after the branches makes a later attempt pass them again.
        after = self.block(replace(place, depth=2, guarded=True)) if self.chance(0.8) else ()
        main = Task("main", (*before, middle, *after), on_error=on_error)
        executed_by = self.pick({"a caller": 6, "a worker": 3, "two callers": 1})
        return Program(main, self.is_async, executed_by, shares_functions=bool(self.shared_options))

    def block(self, place: Place) -> Block:
        return tuple(self.node(place) for _ in range(self.pick({1: 7, 2: 3})))

    def node(self, place: Place) -> Node:
        if place.depth < DEEPEST and self.names < ENOUGH_NAMES and self.chance(0.4 - 0.12 * place.depth):
            return self.compound(place)
        leaves = {self.send: 12, self.own: 3, self.small_task: 4, self.enqueue: 1, self.signal: 0.7}
        return self.pick(leaves)(place)

    def compound(self, place: Place) -> Node:
        kinds = {
            self.fail_over: 6,
            self.reversal: 2,
            self.alerting: 1.5,
            self.clean_up: 2,
            self.loop: 2.5,
            self.task: 2.5,
            self.gather: 2,
        }
        if self.is_async:
            kinds |= {self.race: 3, self.timeout: 2}
        return self.pick(kinds)(replace(place, depth=place.depth + 1))

    def answers(self, place: Place) -> tuple[Answer, ...]:
        if place.hurried and self.chance(0.6):
            return (self.pick({Answer.SLOW: 3, Answer.STALLED: 1}), *self.answers(Place()))
        count = self.pick({0: 3 if place.guarded else 14, 1: 5, 2: 1})
        return tuple(itertools.chain.from_iterable(self.pick(FAULTS) for _ in range(count)))

    def send(self, place: Place) -> Send:
        name = self.name("op")
        undo = None
        if place.undoes and self.chance(0.8):
            answer = self.pick({Answer.OK: 6, Answer.REFUSED: 1, Answer.LOST: 1, Answer.KILLED_AFTER: 1})
            undo = Send(f"undo_{name}", (answer,), self.pick({"resend": 1, "hold": 1}))
        options = self.shared_options if self.shared_options and self.chance(0.8) else self.options()
        approval = self.pick({None: 40, "approve": 3, "reject": 1})
        return Send(name, self.answers(place), approval=approval, undo=undo, **options)

    def options(self) -> dict:
        return {
            "policy": self.pick({"resend": 5, "hold": 3, "look up": 1, "look up with a contract": 1}),
            "refusal": self.pick({"not_applied": 6, "final": 1.5, "undeclared": 2.5}),
            "retry": self.pick({None: 16, "effect": 3, "loop": 1}),
        }

    def own(self, place: Place) -> Own:
        answers = {
            (Answer.FAILS,): 5,
            (Answer.KILLED_BEFORE,): 3,
            (Answer.OK, Answer.FAILS): 2,
            (Answer.FAILS, Answer.FAILS): 1,
        }
        return Own(self.name("own"), self.pick(answers))

    def signal(self, place: Place) -> Signal:
        # A concurrent wait doesn't park its run, so the operator would never see it.
        return Signal(self.name("signal"), early=place.concurrent or self.chance(0.2))

    def fail_over(self, place: Place) -> Try:
        return Try(self.block(replace(place, guarded=True)), self.pick(CATCHES), self.block(place))

    def reversal(self, place: Place) -> Try:
        then = self.pick({"raise": 3, "raise own": 1})
        if self.chance(0.5):
            return Try((self.own(place),), "OwnError", self.block(place), then)
        return replace(self.fail_over(place), then=then)

    def alerting(self, place: Place) -> Try:
        body = self.block(replace(place, guarded=True))
        alert = Send(self.name("alert"), self.pick({(): 6, (Answer.KILLED_AFTER,): 1}), alert=True)
        return Try(body, self.pick(CATCHES), (alert,), self.pick({"raise": 3, "go on": 1}))

    def clean_up(self, place: Place) -> Finally:
        return Finally(self.block(replace(place, guarded=True)), self.block(place))

    def loop(self, place: Place) -> Loop:
        item = self.pick({self.send: 3, self.steps: 1, self.small_task: 1})
        items = tuple(item(replace(place, guarded=self.chance(0.6))) for _ in range(self.pick({2: 1, 3: 1})))
        then = self.pick({"go on": 3, "raise group": 3, "raise first": 1, "raise own": 2})
        if_errors = self.block(place) if self.chance(0.35) else ()
        return Loop(self.name("errors"), items, self.pick(CATCHES), then, if_errors)

    def steps(self, place: Place) -> Steps:
        return Steps(self.name("item"), (self.send(place), self.send(replace(place, guarded=False))))

    def gather(self, place: Place) -> Gather:
        inside = replace(place, concurrent=True)
        how = self.pick({"gather": 2, "task group": 1}) if self.is_async else "threads"
        return Gather(self.name("branch"), self.block(inside), self.block(inside), how)

    def race(self, place: Place) -> Race:
        # The left one wins a tie, as in a replay, so it should often lose at first.
        runners = self.send(replace(place, hurried=True)), self.send(place)
        branches = self.block(place), self.block(place)
        return Race(self.name("race"), *runners, *branches, fact=self.chance(0.4), cancels=self.chance(0.5))

    def timeout(self, place: Place) -> Node:
        limited = Timeout(self.name("timeout"), self.block(replace(place, hurried=True)))
        if self.chance(0.25):
            return limited
        return Try((limited,), "TimeoutError", self.block(place) if self.chance(0.7) else ())

    def task(self, place: Place) -> Task:
        on_error = self.pick({"retry": 3, "caller": 4, "undo": 1})
        inside = replace(place, undoes=on_error == "undo")
        first = self.compound(inside) if place.depth == 1 else self.node(inside)
        body = (first, self.node(inside)) if self.chance(0.6) else (first,)
        return Task(self.name("task"), body, self.pick({"call": 2, "once": 1}), on_error)

    def small_task(self, place: Place) -> Task:
        only_step = self.pick(
            {self.send: 7, self.small_task: 2.5, self.reversal: 1 if place.depth < DEEPEST else 0}
        )
        body = (only_step(replace(place, depth=DEEPEST, undoes=False)),)
        how = self.pick({"stacked": 4, "call": 1, "once": 1})
        return Task(self.name("task"), body, how, self.pick({"retry": 1, "caller": 2}))

    def enqueue(self, place: Place) -> Enqueue:
        return Enqueue(Task(self.name("task"), (self.send(Place()),)))
