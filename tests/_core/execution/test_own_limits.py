"""Danger: a run that exceeds one of effectlog's limits is retried, although every attempt exceeds it."""

from __future__ import annotations

import asyncio
from functools import reduce

import pytest

from effectlog import (
    Retry,
    RunFailed,
    current_attempt,
    current_log,
    durable_task,
    effect,
    fact,
    signal,
    sleep,
)

HUGE, LONG = "x" * 2**21, "k" * 513
DEEP = reduce(lambda inner, _: [inner], range(200), [])


@durable_task
async def child(value: object) -> None: ...


@signal(key="{name}")
async def paid(name: str) -> None: ...


@effect(key="{name}")
async def named(name: str) -> None: ...


@effect(key="asks", approval="Send {text}?")
async def asks(text: str) -> None: ...


@effect(key="take back")
async def take_back(text: str) -> None: ...


@effect(key="undoable", undo=take_back)
async def undoable(text: str) -> None: ...


def enqueue(value: object, key: str = "child", **options: object) -> object:
    return current_log().enqueue(child.with_options(idempotency_key=key, **options), value)


async def record(value: object, key: str = "fact") -> None:
    fact(key, lambda: value)


async def chain() -> None:
    await enqueue(1)


EXCESS = {
    "a child's arguments": (lambda: enqueue(HUGE), "bytes"),
    "a child's nesting": (lambda: enqueue(DEEP), "levels deep"),
    "a child's key": (lambda: enqueue(1, LONG), "512 characters"),
    "a correlation id": (lambda: enqueue(1, correlation_id=LONG), "512 characters"),
    "a chain": (chain, "end of a chain"),
    "a fact": (lambda: record(HUGE), "bytes"),
    "a fact's nesting": (lambda: record(DEEP), "levels deep"),
    "a fact's key": (lambda: record(1, LONG), "512 characters"),
    "a signal's key": (lambda: paid(LONG), "512 characters"),
    "a sleep's key": (lambda: sleep(LONG, 1), "512 characters"),
    "a sleep": (lambda: sleep("long", 1e12), "century"),
    "a wait beside the body": (lambda: asyncio.gather(sleep("beside", 61)), "beside the body"),
    "an effect's key": (lambda: named(LONG), "512 characters"),
    "a question": (lambda: asks("x" * 3000), "can't check more"),
    "an undo's arguments": (lambda: undoable(HUGE), "bytes"),
}


@durable_task(retry=Retry(max_attempts=3, delay=0.0))
async def exceeds(what: str) -> None:
    assert current_attempt().number == 1
    await EXCESS[what][0]()


@pytest.mark.parametrize("what", EXCESS)
async def test_the_first_attempt_fails_the_run(log, monkeypatch, what):
    if what == "a chain":
        monkeypatch.setattr("effectlog._core.runs.enqueue.MAX_DEPTH", 0)
    with pytest.raises(RunFailed, match=EXCESS[what][1]):
        await log.run(exceeds, what)
