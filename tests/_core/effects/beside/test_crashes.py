"""Danger: a process dies while one call waits for a person and others are under way, and something is sent
twice, without an approval, or never."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from support.side_by_side import AGAIN, WAYS, loses_answer, mail, makes, pay, requests, wire

from effectlog import durable_task, effect
from effectlog.testing import run_matrix

pytestmark = pytest.mark.slow
CRASH = ("crash",)
FIRST = {"gather": "pay bob", "anyio": "pay bob", "pool": "pay bob"}
"""Which of the two begins, where it isn't the mail."""


@pytest.fixture(params=["sqlite", "postgres"])
def tests_store(request: pytest.FixtureRequest) -> str | None:
    """What ``crash_matrix`` takes: a PostgreSQL database made for tests, or nothing."""
    return None if request.param == "sqlite" else str(request.getfixturevalue("postgres_database"))


@pytest.mark.gate_runs("sqlite-task group", "sqlite-pool")
@pytest.mark.parametrize("way", WAYS)
async def test_a_request_and_a_concurrent_question_pass_the_crash_matrix(
    tests_store: str | None, way: str
) -> None:
    calls = sorted(["mail ann", "pay bob"], key=lambda call: call != FIRST.get(way, "mail ann"))
    task, *arguments = makes(way, *calls)
    report = await run_matrix(task, *arguments, faults=CRASH, store=tests_store)
    gc.collect()  # After a crash, "wait" leaves an error unread. asyncio would log that in a later test.
    report.raise_if_unsafe()
    faults = {result.fault for result in report.results}
    assert {
        "crash after asked pay:bob",
        "crash before started mail:ann",
        "crash after completed pay:bob",
    } <= faults
    assert {result.state for result in report.results} == {"succeeded"}


@pytest.mark.gate_runs("sqlite-task group")
@pytest.mark.parametrize("way", ["task group", "pool"])
async def test_two_concurrent_questions_pass_the_crash_matrix(tests_store: str | None, way: str) -> None:
    task, *arguments = makes(way, "pay ann", "pay bob")
    report = await run_matrix(task, *arguments, faults=CRASH, store=tests_store)
    report.raise_if_unsafe()
    assert {result.state for result in report.results} == {"succeeded"}


@pytest.mark.gate_runs("sqlite-gather")
@pytest.mark.parametrize("way", ["gather", "pool"])
async def test_a_doubt_after_a_crash_blocks_no_concurrent_effect(tests_store: str | None, way: str) -> None:
    """A crash in the middle of a payment under ``hold`` leaves a person two things to decide."""
    task, *arguments = makes(way, "wire ann", "pay bob", "mail eve")
    report = await run_matrix(task, *arguments, faults=CRASH, store=tests_store)
    report.raise_if_unsafe()
    by_fault = {result.fault: result for result in report.results}
    held = by_fault["crash before completed wire:ann"]
    assert (held.state, held.effects["wire:ann"].requests) == ("held", 1)
    assert held.effects["mail:eve"].accepted == 1, "a doubt beside it stops no mail"
    assert held.effects["pay:bob"].accepted == 1, "nor an approved payment"


@pytest.mark.nightly
async def test_a_request_and_a_concurrent_question_survive_real_kills() -> None:
    task, *arguments = makes("task group", "mail ann", "pay bob")
    report = await run_matrix(task, *arguments, faults=CRASH, kill=True)
    report.raise_if_unsafe()
    assert {result.state for result in report.results} == {"succeeded"}


# --- programs that are less regular ------------------------------------------------------------


async def with_a_time_limit() -> str:
    work = asyncio.ensure_future(mail("ann"))
    try:
        async with asyncio.timeout(0.3):
            return await pay("bob")
    except TimeoutError:
        return await wire("bob")
    finally:
        await work


async def with_two_places() -> list[str]:
    room = asyncio.Semaphore(2)

    async def one(call: Callable[[str], Awaitable[str]], to: str) -> str:
        async with room:
            return await call(to)

    return await asyncio.gather(one(pay, "bob"), *(one(mail, str(number)) for number in range(4)))


async def with_a_mistake() -> Any:
    """One of three fails, and the program tries them all again."""
    for _ in range(2):
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(call) for call in (mail("ann"), pay("bob"), breaks_once())]
            return tasks[0].result()
        except* ValueError:
            pass
    return None


async def breaks_once() -> None:
    await asyncio.sleep(0)
    if loses_answer:
        loses_answer.clear()
        raise ValueError("a mistake beside them")


PROGRAMS = {function.__name__: function for function in (with_a_time_limit, with_two_places, with_a_mistake)}


@durable_task(name="less regular", retry=AGAIN)
async def less_regular(program: str) -> Any:
    return await PROGRAMS[program]()


@pytest.mark.parametrize("program", PROGRAMS)
async def test_timeouts_semaphores_and_sibling_errors_pass_the_crash_matrix(
    tests_store: str | None, program: str
) -> None:
    loses_answer.add("a mistake")
    report = await run_matrix(less_regular, program, faults=CRASH, store=tests_store)
    report.raise_if_unsafe()
    assert {result.state for result in report.results} == {"succeeded"}


# --- the matrix itself -------------------------------------------------------------------------


@effect(key="letter")
async def letter() -> str:
    await asyncio.sleep(0.2)
    return "sent"


@durable_task(name="the shortest agent", retry=AGAIN)
async def agent() -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(letter())
        group.create_task(pay("bob"))


async def test_the_shortest_agent_sends_once_where_nothing_goes_wrong() -> None:
    report = await run_matrix(agent, faults=())
    report.raise_if_unsafe()
    assert {key: count.requests for key, count in report.results[0].effects.items()} == {
        "letter": 1,
        "pay:bob": 1,
    }
    assert requests() == {"pay bob": 1}


posted: list[str] = []


@effect(key="post", timeout=0.1, retry=AGAIN)
async def post() -> str:
    posted.append("post")
    await asyncio.sleep(0.3 if len(posted) == 1 else 0.0)
    return "posted"


@durable_task(name="posts too slowly", retry=AGAIN)
async def posts() -> str:
    return await post()


async def test_a_request_that_is_cut_short_counts_as_one_that_may_have_arrived() -> None:
    posted.clear()
    report = await run_matrix(posts, faults=())
    assert posted == ["post", "post"]
    assert not report.ok, "it is sent twice, and nothing went wrong but the time that it took"
    assert "'post' would happen 2 times" in report.problems[0]
