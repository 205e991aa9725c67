"""The destination and the other sources of faults. Their only memory is the history, which survives kills."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from system.programs.history import History, Kind
from system.programs.lent_values import card_of, is_bad, nth_call
from system.programs.tree import APPLYING, DELAYING, KILLING, Answer, Call, Own, Program, Send, find

DELAY = 0.1
"""Seconds that a slow answer takes. It usually loses a race, but no verdict depends on that."""


class Declined(Exception): ...


class OwnError(Exception): ...


ERRORS = {
    Answer.REFUSED: ConnectionRefusedError,
    Answer.DECLINED: Declined,
    Answer.BAD_CARD: Declined,
    Answer.LOST: TimeoutError,
    Answer.DROPPED: TimeoutError,
    Answer.STALLED: TimeoutError,
    Answer.FAILS: OwnError,
}
WITH_BAD_CARD = {
    Answer.OK: Answer.BAD_CARD,
    Answer.LOST: Answer.DROPPED,
    Answer.SLOW: Answer.STALLED,
    Answer.KILLED_AFTER: Answer.KILLED_BEFORE,
}


class World:
    def __init__(self, program: Program, history: History) -> None:
        self.program = program
        self.history = history
        self.nodes = {node.name: node for node in find(program, Send | Own)}
        self._timeouts: dict[asyncio.Timeout, tuple[str, asyncio.AbstractEventLoop]] = {}

    def request(self, name: str, operation: str, token: str = "") -> list[str]:
        return self._respond(name, self._receive(name, operation, token), token)

    async def request_async(self, name: str, operation: str, token: str = "") -> list[str]:
        answer = self._receive(name, operation, token)
        if answer in DELAYING:
            self._expire_timeouts()
        await asyncio.sleep(DELAY if answer in DELAYING else 0)
        return self._respond(name, answer, token)

    def search(self, operation: str) -> list[str]:
        return [event.name for event in self.history.read(Kind.APPLIED) if event.detail == operation]

    def own_code(self, name: str) -> None:
        with self.history.locked():
            answer = self._next_answer(name)
            self._give(name, answer)
        self._respond(name, answer)

    def next_call(self) -> Call:
        """Once the drawn calls are made, an approval is followed by the same values again."""
        calls, approvals = (Kind.LENT, Kind.LENT_AGAIN), (Kind.GRANTED, Kind.APPROVED)
        with self.history.locked():
            kinds = [event.kind for event in self.history.read() if event.kind in calls + approvals]
            made = kinds.count(Kind.LENT)
            again = made >= len(self.program.calls) and kinds[-1] in approvals
            call = nth_call(self.program, made - 1 if again else made)
            self.history.add(
                Kind.LENT_AGAIN if again else Kind.LENT, ",".join(call.cards), f"flag={call.flag}"
            )
        return call

    def begin(self, task: str) -> None:
        self.history.add(Kind.ATTEMPT, task)

    def enqueued(self, task: str) -> None:
        self.history.add(Kind.APPLIED, task)

    @asynccontextmanager
    async def timeout(self, name: str) -> AsyncIterator[None]:
        """An ``asyncio.timeout`` that expires at a slow answer, however busy the machine is."""
        async with asyncio.timeout(None) as timeout:
            self._timeouts[timeout] = name, asyncio.get_running_loop()
            try:
                yield
            finally:
                del self._timeouts[timeout]

    def _expire_timeouts(self) -> None:
        def expire(timeout: asyncio.Timeout, name: str) -> None:
            if timeout in self._timeouts and not timeout.expired():
                self.history.add(Kind.EXPIRED, name)
                timeout.reschedule(0)

        for timeout, (name, loop) in self._timeouts.copy().items():
            loop.call_soon_threadsafe(expire, timeout, name)

    def _receive(self, name: str, operation: str, token: str) -> Answer:
        with self.history.locked():
            answer = self._next_answer(name)
            if card := card_of(token):
                self.history.add(Kind.CARD, name, [card, operation])
            if is_bad(card):
                answer = WITH_BAD_CARD.get(answer, answer)
            # Only "resend" relies on a destination that recognises a repeat.
            recognised = self.nodes[name].policy == "resend" and self.search(operation)
            if recognised and answer is Answer.DECLINED:
                answer = Answer.OK
            if answer in APPLYING and not recognised:
                self.history.add(Kind.APPLIED, name, operation)
            self._give(name, answer)
        return answer

    def _next_answer(self, name: str) -> Answer:
        used = sum(event.name == name for event in self.history.read(Kind.ANSWER))
        answers = self.nodes[name].answers
        return answers[used] if used < len(answers) else Answer.OK

    def _give(self, name: str, answer: Answer) -> None:
        self.history.add(Kind.ANSWER, name, answer)
        if answer in KILLING:
            os.kill(os.getpid(), signal.SIGKILL)

    def _respond(self, name: str, answer: Answer, token: str = "") -> list[str]:
        if answer in ERRORS:
            raise ERRORS[answer](f"{name}: {answer} {card_of(token)}".rstrip())
        return [name]
