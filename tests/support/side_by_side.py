"""A shop that makes several calls at a time, in each usual way, while the test counts what leaves it.

A call is named by its effect and whom it is for: ``"mail ann"``. Every request is noted in ``sent`` by that
name, and gets its answer once the test gives it, where the test has kept it back.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import anyio
import pytest

from effectlog import QuestionRecord, Retry, Run, Task, current_attempt, durable_task, effect, operation_id
from support.polling import eventually

Calls = Sequence[Callable[[], Any]]

AGAIN = Retry(max_attempts=5, delay=0.0, jitter=0.0)
A_MOMENT = 0.1
"""Seconds in which what must not happen would have happened."""
SOON = 30.0
"""Seconds after which a test gives up."""

sent: list[str] = []
kept_back: dict[str, threading.Event] = {}
loses_answer: set[str] = set()
"""Calls whose next answer is lost after the request has arrived."""


@pytest.fixture(autouse=True)
def nothing_sent() -> Iterator[None]:
    sent.clear()
    yield
    for answer in kept_back.values():  # A test that failed leaves no thread behind.
        answer.set()
    kept_back.clear()
    loses_answer.clear()


def keep_back(call: str) -> threading.Event:
    """Let requests of this call wait for their answer until the event is set."""
    return kept_back.setdefault(call, threading.Event())


def requests() -> dict[str, int]:
    """How many requests were made of each call."""
    return dict(Counter(sent))


def _answer(call: str) -> str:
    if call in loses_answer:
        loses_answer.remove(call)
        raise ConnectionResetError(f"no answer to {call}")
    return call


def _leaves(call: str) -> None:
    assert operation_id()  # Which a destination gets as its key, and a crash matrix looks for.
    sent.append(call)


async def request(call: str) -> str:
    _leaves(call)
    answer = kept_back.get(call)
    while answer is not None and not answer.is_set():
        await asyncio.sleep(0.005)
    return _answer(call)


def request_sync(call: str) -> str:
    _leaves(call)
    if call in kept_back:
        kept_back[call].wait(SOON)
    return _answer(call)


@effect(key="mail:{to}")
async def mail(to: str) -> str:
    return await request(f"mail {to}")


@effect(key="pay:{to}", approval="Pay {to}?")
async def pay(to: str) -> str:
    return await request(f"pay {to}")


@effect(key="wire:{to}", in_doubt="hold")
async def wire(to: str) -> str:
    return await request(f"wire {to}")


@effect(key="mail:{to}", name="mail on a thread")
def mail_sync(to: str) -> str:
    return request_sync(f"mail {to}")


@effect(key="pay:{to}", name="pay on a thread", approval="Pay {to}?")
def pay_sync(to: str) -> str:
    return request_sync(f"pay {to}")


@effect(key="wire:{to}", name="wire on a thread", in_doubt="hold")
def wire_sync(to: str) -> str:
    return request_sync(f"wire {to}")


# --- ways to make several calls at a time ------------------------------------------------------


async def in_a_task_group(calls: Calls) -> list[Any]:
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(call()) for call in calls]
    return [task.result() for task in tasks]


async def gathered(calls: Calls) -> list[Any]:
    return await asyncio.gather(*(call() for call in calls))


async def in_anyios_task_group(calls: Calls) -> list[Any]:
    results: dict[int, Any] = {}

    async def keep(number: int) -> None:
        results[number] = await calls[number]()

    async with anyio.create_task_group() as group:
        for number in range(len(calls)):
            group.start_soon(keep, number)
    return [results[number] for number in range(len(calls))]


async def waited_for(calls: Calls) -> list[Any]:
    """As programs do that cancel the others once one has failed."""
    tasks = [asyncio.ensure_future(call()) for call in calls]
    _, left = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
    for task in left:
        task.cancel()
    return [task.result() for task in tasks if task not in left]


async def on_threads(calls: Calls) -> list[Any]:
    return await asyncio.gather(*(asyncio.to_thread(call) for call in calls))


def in_a_pool(calls: Calls) -> list[Any]:
    with ThreadPoolExecutor(len(calls)) as pool:
        return [future.result() for future in [pool.submit(current_attempt().bind(call)) for call in calls]]


ON_A_LOOP: dict[str, Callable[[Calls], Awaitable[list[Any]]]] = {
    "task group": in_a_task_group,
    "gather": gathered,
    "anyio": in_anyios_task_group,
    "wait": waited_for,
}
WAYS = [*ON_A_LOOP, "to_thread", "pool"]
EFFECTS = {"mail": mail, "pay": pay, "wire": wire}
SYNC_EFFECTS = {"mail": mail_sync, "pay": pay_sync, "wire": wire_sync}


def calls_of(names: Sequence[str], effects: dict[str, Any]) -> Calls:
    return [partial(effects[name.split()[0]], name.split()[1]) for name in names]


@durable_task(name="side by side", retry=AGAIN)
async def side_by_side(way: str, calls: list[str]) -> list[str]:
    if way == "to_thread":
        return await on_threads(calls_of(calls, SYNC_EFFECTS))
    return await ON_A_LOOP[way](calls_of(calls, EFFECTS))


@durable_task(name="side by side in a pool", retry=AGAIN)
def side_by_side_in_a_pool(way: str, calls: list[str]) -> list[str]:
    return in_a_pool(calls_of(calls, SYNC_EFFECTS))


def makes(way: str, *calls: str) -> tuple[Task[..., Any, Any], str, list[str]]:
    """A task that makes these calls side by side and returns their results, with its arguments."""
    return side_by_side_in_a_pool if way == "pool" else side_by_side, way, list(calls)


# --- what a test waits for ---------------------------------------------------------------------


async def until(what: Callable[[], object]) -> None:
    await eventually(what, timeout=SOON, interval=0.005)


async def questions(run: Run[Any], count: int = 1) -> list[QuestionRecord]:
    """Wait until a person is asked so many questions about a run, whatever its state."""

    async def open_questions() -> list[QuestionRecord]:
        return [question for question in (await run.record()).questions if question.open]

    return await eventually(open_questions, lambda found: len(found) == count, timeout=SOON)
