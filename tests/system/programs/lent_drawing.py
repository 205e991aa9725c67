"""Draws a program whose tasks have ``ignore=``, and the changing values of its calls.

Only a bad card fails for good, so bare Python would finish each program with a good one.
"""

from __future__ import annotations

from dataclasses import replace

from system.programs.drawing import Drawing, Place
from system.programs.lent_values import CARDS
from system.programs.tree import Answer, Block, Call, Choice, EachCard, Node, Program, Send, Swap, Task, Try

DEEPEST = 2
ENOUGH_NAMES = 7


def draw_lending(seed: int) -> Program:
    return LendingDrawing(seed).program()


class LendingDrawing(Drawing):
    def program(self) -> Program:
        executed_by = self.pick({"a caller": 6, "a worker": 2, "two callers": 2})
        task = self.payment_task(Place(guarded=True)) if self.chance(0.1) else self.order()
        if executed_by == "a worker" or self.chance(0.1):
            after = (self.own(Place()), self.send(Place())) if self.chance(0.4) else ()
            main = Task("main", (task, *after), on_error=self.pick({"retry": 1, "caller": 1}))
        else:
            main = replace(task, name="main")
        shares = bool(self.shared_options)
        return Program(main, self.is_async, executed_by, shares, self.calls(), self.chance(0.5))

    def calls(self) -> tuple[Call, ...]:
        calls, cards = [], self.cards()
        for _ in range(self.random.randint(2, 5)):
            calls.append(Call(cards, flag=self.chance(0.5), hasty=self.chance(0.3)))
            cards = self.random.choice([cards[:1], cards[-1:], cards[::-1], self.cards(), self.cards()])
        return tuple(calls)

    def cards(self) -> tuple[str, ...]:
        return tuple(self.random.sample(CARDS, self.pick({1: 2, 2: 5, 3: 1})))

    def order(self) -> Task:
        before = (self.node(Place(depth=1)),) if self.chance(0.3) else ()
        middle = self.pick({self.compound: 3, self.payment: 1})(Place())
        return self.ignoring((*before, middle, *self.ending()))

    def ending(self) -> Block:
        """A fault after the branches makes a later call pass them with other values."""
        place = Place(depth=DEEPEST, guarded=True)
        fault = (self.own(place),) if self.chance(0.7) else ()
        return fault + ((self.node(place),) if self.chance(0.6) else ())

    def ignoring(self, body: Block, how: str = "call") -> Task:
        return Task(self.name("task"), body, how, "caller", ignores=True)

    def node(self, place: Place) -> Node:
        if place.depth < DEEPEST and self.names < ENOUGH_NAMES and self.chance(0.3):
            return self.compound(place)
        leaves = {self.payment: 6, self.send: 6, self.own: 1, self.small_task: 1.5, self.enqueue: 1.5}
        return self.pick(leaves)(place)

    def compound(self, place: Place) -> Node:
        kinds = {
            self.choice: 6,
            self.swap: 4,
            self.task: 4,
            self.other_means: 3,
            self.fail_over: 2,
            self.gather: 2,
            self.alerting: 1,
            self.loop: 1,
            self.clean_up: 0.5,
            self.reversal: 0.5,
        }
        return self.pick(kinds)(replace(place, depth=place.depth + 1))

    def options(self) -> dict:
        return super().options() | {"refusal": self.pick({"not_applied": 4, "undeclared": 1})}

    def send(self, place: Place) -> Send:
        send = super().send(place)
        passing = tuple(answer for answer in send.answers if answer is not Answer.DECLINED)
        return replace(send, answers=passing, approval=send.approval and "approve")

    def charge(self, place: Place, *, in_key: float = 0.3) -> Send:
        send = self.send(replace(place, guarded=self.chance(0.6)))
        return replace(send, card="in key" if self.chance(in_key) else "argument")

    def payment(self, place: Place) -> Node:
        return self.pick({self.charge: 4, self.each_card: 4, self.inner_payment: 2})(place)

    def payment_task(self, place: Place) -> Task:
        return self.ignoring((self.charge(place),), self.pick({"stacked": 2, "call": 1}))

    def inner_payment(self, place: Place) -> Task:
        return replace(self.payment_task(place), card_in_key=self.chance(0.3))

    def each_card(self, place: Place) -> EachCard:
        payment = self.inner_payment(place) if self.chance(0.35) else self.charge(place, in_key=0.8)
        return EachCard(payment, self.pick({"Declined": 1, "(Declined, ConnectionRefusedError)": 1}))

    def other_means(self, place: Place) -> Try:
        return Try((self.payment(place),), self.pick({"Declined": 2, "Exception": 1}), self.block(place))

    def choice(self, place: Place) -> Choice:
        return Choice(self.block(place), self.block(place) if self.chance(0.75) else ())

    def swap(self, place: Place) -> Swap:
        return Swap(self.block(place), self.block(place))

    def task(self, place: Place) -> Task:
        first = self.compound(place) if place.depth == 1 else self.payment(place)
        return self.ignoring((first, *self.ending()))

    def small_task(self, place: Place) -> Task:
        """It has no ``ignore=``, and so only warns of a second way. One step leaves it none."""
        how, on_error = self.pick({"stacked": 2, "call": 1, "once": 1}), self.pick({"retry": 1, "caller": 2})
        return Task(self.name("task"), (self.send(place),), how, on_error)
