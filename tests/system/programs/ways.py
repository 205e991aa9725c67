"""Evaluates a tree to every way that bare Python could take, given the answers that were really given.

It knows nothing of effectlog. A way executes each node at most once, and picks one of the node's answers.
That answer must agree with the destination: an operation that was applied can't have been refused.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Flag, auto
from typing import NamedTuple

from system.programs.history import Event, Kind
from system.programs.tree import (
    DELAYING,
    KILLING,
    Answer,
    Block,
    Choice,
    EachCard,
    Enqueue,
    Finally,
    Gather,
    Loop,
    Node,
    Own,
    Race,
    Send,
    Signal,
    Steps,
    Swap,
    Task,
    Timeout,
    Try,
    find,
)

UNANSWERED = {Answer.LOST, Answer.DROPPED, *DELAYING, *KILLING}


class Flaw(Flag):
    """How the destination's record differs from a way."""

    NONE = 0
    CUT_SHORT = auto()
    """A step of the way has not happened, so no later one may have."""
    INCOMPLETE = auto()
    """Work is missing, but what follows doesn't rely on it."""
    OUT_OF_ORDER = auto()
    IMPOSSIBLE = auto()
    """Work was applied after its own ``except`` or ``finally`` block, or without the step before it."""


class Error(NamedTuple):
    type: str
    lasting: bool = False
    """Whether a retry would meet it again."""


CANCELLED = Error("CancelledError")
REJECTED = Error("Rejected", lasting=True)


@dataclass(frozen=True)
class Way:
    applied: frozenset[str] = frozenset()
    awaited: frozenset[str] = frozenset()
    """Those of the applied operations that must precede whatever follows."""
    result: frozenset[str] = frozenset()
    error: Error | None = None
    flaws: Flaw = Flaw.NONE

    def beside(self, other: Way) -> Way:
        """Join two ways in any order. The other's error wins."""
        return Way(
            self.applied | other.applied,
            self.awaited | other.awaited,
            self.result | other.result,
            other.error or self.error,
            self.flaws | other.flaws,
        )

    def raising(self, error: Error | None) -> Way:
        return replace(self, error=error)

    def without_result(self) -> Way:
        return replace(self, result=frozenset())

    def in_background(self) -> Way:
        return Way(self.applied, flaws=self.flaws).abandoned()

    def abandoned(self) -> Way:
        """Let later steps follow, although this way may have stopped halfway."""
        if Flaw.CUT_SHORT not in self.flaws:
            return self
        return replace(self, flaws=self.flaws & ~Flaw.CUT_SHORT | Flaw.INCOMPLETE)

    def is_caught_by(self, catches: str) -> bool:
        return self.error not in (None, CANCELLED) and catches in ("Exception", self.error.type)


class Evaluation:
    """In each method, ``cut`` says that the code may be cancelled or abandoned wherever it waits."""

    def __init__(self, events: list[Event], *, flag: bool = False) -> None:
        self.flag = flag
        self.events = events
        self.applied_at = {event.name: at for at, event in enumerate(events) if event.kind == Kind.APPLIED}

    def details(self, kind: Kind, name: str) -> list:
        return [event.detail for event in self.events if (event.kind, event.name) == (kind, name)]

    def in_order(self, first: Way, second: Way, otherwise: Flaw = Flaw.OUT_OF_ORDER) -> Way:
        way = first.beside(second)
        if Flaw.CUT_SHORT in first.flaws and second.applied:
            return way.beside(Way(flaws=Flaw.IMPOSSIBLE))
        pairs = itertools.product(first.awaited, second.applied)
        if any(self.applied_at[early] > self.applied_at[late] for early, late in pairs):
            return way.beside(Way(flaws=otherwise))
        return way

    def block(self, block: Block, cut: bool) -> set[Way]:
        ways = {Way()}
        for node in block:
            ended = {way for way in ways if way.error}
            pairs = itertools.product(ways - ended, self.node(node, cut))
            ways = ended | {self.in_order(way, step) for way, step in pairs}
        return ways

    def node(self, node: Node, cut: bool) -> set[Way]:
        evaluate = {
            Send: self.send,
            Own: self.own,
            Signal: self.signal,
            Try: self.try_except,
            Finally: self.try_finally,
            Steps: self.steps,
            Loop: self.loop,
            Gather: self.gather,
            Race: self.race,
            Timeout: self.timeout,
            Task: self.task,
            Enqueue: self.enqueue,
            Choice: self.choice,
            Swap: self.swap,
            EachCard: self.each_card,
        }[type(node)]
        ways = set(evaluate(node, cut))
        if cut and not isinstance(node, Own):
            ways.add(Way(error=CANCELLED))
        return ways

    def send(self, send: Send, cut: bool) -> Iterator[Way]:
        answers, name = self.details(Kind.ANSWER, send.name), frozenset([send.name])
        is_applied = send.name in self.applied_at
        # An alert is declared harmless, at any time and on any way.
        sent = Way(name, name) if is_applied and not send.alert else Way()
        missing = Flaw.INCOMPLETE if send.alert else Flaw.CUT_SHORT
        yield replace(sent, result=name, flaws=Flaw.NONE if is_applied else missing)
        if UNANSWERED.intersection(answers) or self.is_refused_after_kill(send):
            yield sent.raising(Error("TimeoutError"))
        if cut:
            yield sent.raising(CANCELLED)
        if is_applied:
            return
        if Answer.REFUSED in answers:
            yield Way(error=Error("ConnectionRefusedError", lasting=send.refusal == "final"))
        if Answer.DECLINED in answers or Answer.BAD_CARD in answers:
            yield Way(error=Error("Declined", lasting=True))
        if self.details(Kind.DENIED, send.name) or self.details(Kind.REJECTED, send.name):
            yield Way(error=REJECTED)

    def is_refused_after_kill(self, send: Send) -> bool:
        """A kill in a concurrent branch may have cut off a request that the destination never saw."""
        answers = (event for event in self.events if event.kind == Kind.ANSWER)
        since_kill = itertools.dropwhile(lambda event: event.detail not in KILLING, answers)
        return Event(Kind.ANSWER, send.name, Answer.REFUSED) in since_kill

    def own(self, own: Own, cut: bool) -> Iterator[Way]:
        answers = self.details(Kind.ANSWER, own.name)
        yield Way(flaws=Flaw.NONE if Answer.OK in answers else Flaw.CUT_SHORT)
        if Answer.FAILS in answers:
            yield Way(error=Error("OwnError"))

    def signal(self, signal: Signal, cut: bool) -> Iterator[Way]:
        yield Way(result=frozenset([signal.name]))

    def try_except(self, node: Try, cut: bool) -> Iterator[Way]:
        handlers = self.block(node.handler, cut)
        for way in self.block(node.body, cut):
            if not way.is_caught_by(node.catches):
                yield way
                continue
            errors = {"go on": None, "raise": way.error, "raise own": way.error._replace(type="OwnError")}
            for handler in handlers:
                yield self.in_order(way.raising(errors[node.then]), handler, Flaw.IMPOSSIBLE)

    def try_finally(self, node: Finally, cut: bool) -> Iterator[Way]:
        for way, clean_up in itertools.product(self.block(node.body, cut), self.block(node.clean_up, cut)):
            yield self.in_order(way, clean_up, Flaw.IMPOSSIBLE)

    def steps(self, node: Steps, cut: bool) -> Iterator[Way]:
        for way in self.block(node.body, cut):
            yield way.without_result() if way.error else way

    def loop(self, loop: Loop, cut: bool) -> Iterator[Way]:
        """The items' order is free, because retrying a skipped item is what a batch asks for."""
        reactions = self.block(loop.if_errors, cut)
        for items in itertools.product(*(self.node(item, cut) for item in loop.items)):
            way, errors = Way(), []
            for item in items:
                way = way.beside(item)
                if way.is_caught_by(loop.catches):
                    errors.append(way.error)
                    way = way.raising(None)
                elif way.error:
                    break
            if way.error or not errors:
                yield way
                continue
            types = {"raise group": "ExceptionGroup", "raise first": errors[0].type, "raise own": "OwnError"}
            if loop.then in types:
                way = way.raising(Error(types[loop.then], any(error.lasting for error in errors)))
            yield from (self.in_order(way, reaction, Flaw.IMPOSSIBLE) for reaction in reactions)

    def gather(self, node: Gather, cut: bool) -> Iterator[Way]:
        for one, other in itertools.permutations([node.left, node.right]):
            finished = [way for way in self.block(other, cut) if not way.error]
            interrupted = self.block(other, cut=node.how != "threads")
            for way in self.block(one, cut):
                if not way.error:
                    yield from map(way.beside, finished)
                    continue
                for sibling in interrupted:
                    yield self.failed_beside(way, sibling, node.how).without_result()

    def failed_beside(self, failed: Way, sibling: Way, how: str) -> Way:
        if failed.error == CANCELLED or how == "threads":
            return sibling.beside(failed)
        if how == "gather":  # It raises at once, and the sibling goes on.
            return sibling.in_background().beside(failed)
        return sibling.beside(failed).raising(failed.error._replace(type="ExceptionGroup"))

    def race(self, race: Race, cut: bool) -> Iterator[Way]:
        for winner, loser, branch in (
            (race.left, race.right, race.if_left),
            (race.right, race.left, race.if_right),
        ):
            losers = {way.in_background() for way in self.node(loser, cut=True)}
            for won, lost in itertools.product(self.node(winner, cut), losers):
                way = won.without_result().beside(lost)
                if way.error == CANCELLED:
                    yield way.in_background().raising(CANCELLED)
                elif way.error:
                    yield way
                else:
                    yield from (self.in_order(way, rest) for rest in self.block(branch, cut))

    def timeout(self, node: Timeout, cut: bool) -> Iterator[Way]:
        yield from self.block(node.body, cut)
        if self.details(Kind.EXPIRED, node.name):
            for way in self.block(node.body, cut=True):
                yield way.raising(Error("TimeoutError")) if way.error == CANCELLED else way

    def choice(self, node: Choice, cut: bool) -> set[Way]:
        return self.block(node.if_set if self.flag else node.otherwise, cut)

    def swap(self, node: Swap, cut: bool) -> set[Way]:
        return self.choice(node.as_choice(), cut)

    def each_card(self, node: EachCard, cut: bool) -> set[Way]:
        """The loop ends as its last try does, and the earlier tries have applied nothing."""
        return self.node(node.payment, cut)

    def task(self, task: Task, cut: bool) -> Iterator[Way]:
        ways = self.block(task.body, cut)
        if task.ignores:  # Each task has one flag, but another call may have finished an inner task.
            ways |= Evaluation(self.events, flag=not self.flag).block(task.body, cut)
        if any(event.kind == Kind.REJECTED and event.detail == task.name for event in self.events):
            # A person has stopped the task, however far an earlier attempt had come.
            ways |= {way.abandoned().raising(REJECTED) for way in ways}
        if task.on_error == "undo":
            # The last attempt may fail sooner than an earlier one did. The undo covers the work of both.
            errors = {way.error for way in ways} - {None, CANCELLED}
            failures = [Way(error=error, flaws=Flaw.INCOMPLETE) for error in errors]
            ways |= {way.abandoned().beside(failure) for way in ways for failure in failures}
        for way in ways:
            ended = way if way.error in (None, CANCELLED) else self.failed_task(task, way)
            yield ended.without_result() if ended.error else ended
            if cut:
                yield ended.without_result().raising(CANCELLED)
        if self.details(Kind.REJECTED, task.name):
            yield Way(error=REJECTED)

    def failed_task(self, task: Task, way: Way) -> Way:
        if task.how == "once":  # It hides the error's class.
            way = way.raising(way.error._replace(type="RunFailed"))
        if task.on_error != "undo":
            return way
        sends = find(task, Send, in_inner_tasks=False)
        due = frozenset(send.undo.name for send in sends if send.undo and send.name in way.applied)
        undone = due.intersection(self.applied_at)
        undoing = Way(undone, undone, flaws=Flaw.NONE if undone == due else Flaw.INCOMPLETE)
        return self.in_order(way, undoing, Flaw.IMPOSSIBLE).raising(way.error._replace(lasting=True))

    def enqueue(self, node: Enqueue, cut: bool) -> Iterator[Way]:
        name = frozenset([node.task.name]).intersection(self.applied_at)
        for child in self.node(node.task, cut=False):
            way = Way(name, name).beside(child.in_background())
            yield way
            if cut:
                yield way.raising(CANCELLED)
        if self.details(Kind.REJECTED, node.task.name):
            yield Way(error=REJECTED)
