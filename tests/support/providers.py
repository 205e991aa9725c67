"""Providers that are down for some requests, and tasks that fail over from one to the next."""

from __future__ import annotations

import uuid
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import pytest

from effectlog import EffectLog, QuestionRecord, Retry, RunHeld, durable_task, effect, operation_id
from effectlog._core.context import attempt_or_none


@dataclass
class Providers:
    errors: dict[str, list[BaseException]] = field(default_factory=dict)
    """What each provider raises for its next requests."""
    requests: Counter[str] = field(default_factory=Counter)
    applied: list[str] = field(default_factory=list)
    interrupted: set[str] = field(default_factory=set)

    def down(self, *names: str) -> None:
        for name in names:
            self.errors.setdefault(name, []).append(ConnectionRefusedError(111, f"{name} is down"))

    def request(self, name: str) -> str:
        operation_id()
        self.requests[name] += 1
        if self.errors.get(name):
            raise self.errors[name].pop(0)
        self.applied.append(name)
        return name

    def interrupt(self, place: str = "") -> None:
        """End the attempt that first comes here, as a worker's shutdown does."""
        if place not in self.interrupted:
            self.interrupted.add(place)
            attempt: Any = attempt_or_none()
            attempt.release_when_quiet()
            attempt.check_open()


current = Providers()


@pytest.fixture
def providers() -> Providers:
    vars(current).update(vars(Providers()))
    return current


@effect(key="send:{name}", not_applied=ConnectionRefusedError, final=PermissionError)
def send(name: str) -> str:
    return current.request(name)


@effect(key="send:{name}", not_applied=ConnectionRefusedError, final=PermissionError)
async def send_async(name: str) -> str:
    return current.request(name)


@effect(key="alert", after_doubt=True)
def alert() -> None:
    current.request("alert")


def fail_over(*names: str) -> str:
    """Return the first provider that is up."""
    for name in names[:-1]:
        try:
            return send(name)
        except ConnectionRefusedError:
            continue
    return send(names[-1])


def task(function: Any, retry: Any = Retry(delay=0), **options: Any) -> Any:  # noqa: B008 - it is immutable
    return durable_task(name=uuid.uuid4().hex, retry=retry, **options)(function)


async def question_of(log: EffectLog, pays: Any, *args: Any) -> QuestionRecord:
    """Execute a task until its run is held, and return its one question."""
    with pytest.raises(RunHeld):
        await log.run(pays, *args)
    (question,) = await log.list_questions()
    return question


async def answer(log: EffectLog, verb: str, question: QuestionRecord) -> None:
    await getattr(log, verb)(question.run_id, question.effect_key, by="Ada", question=question.id)
