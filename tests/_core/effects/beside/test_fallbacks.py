"""Danger: a program gives up on a payment that waits for a person or a look-up, and makes another one."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from support import side_by_side as shop
from support.allowed_warnings import allows
from support.side_by_side import (
    A_MOMENT,
    AGAIN,
    SOON,
    keep_back,
    loses_answer,
    mail,
    mail_sync,
    pay,
    pay_sync,
    request,
    request_sync,
    requests,
    until,
)

from effectlog import (
    Applied,
    EffectLog,
    QuestionRecord,
    Run,
    RunRecord,
    Unknown,
    current_attempt,
    current_log,
    durable_task,
    effect,
)
from effectlog.store.from_url import resolve_store
from effectlog.testing.crash_points import Boundary, stopping

pytestmark = allows("key-reused")

Asked = Callable[..., Awaitable[list[QuestionRecord]]]
Reached = Callable[..., Awaitable[RunRecord]]

found: list[str] = []
"""What the bank's search finds."""
searched: list[str] = []


@pytest.fixture(autouse=True)
def _nothing_found() -> None:
    found.clear()
    searched.clear()


def find(to: str) -> Applied | Unknown:
    searched.append(to)
    return Applied(found[0]) if found else Unknown(retry_after=0.2)


# Tried again by itself, an effect whose answer was lost waits in the attempt that has lost it.
@effect(key="transfer:{to}", in_doubt=find, lookup_budget=3600, retry=AGAIN)
async def transfer(to: str) -> str:
    return await request(f"transfer {to}")


@effect(key="wire:{to}", name="wire and insist", in_doubt="hold", retry=AGAIN)
async def wire(to: str) -> str:
    return await request(f"wire {to}")


@effect(key="wire:{to}", name="wire and insist on a thread", in_doubt="hold", retry=AGAIN)
def wire_sync(to: str) -> str:
    return request_sync(f"wire {to}")


@effect(key="other way:{to}")
async def pay_otherwise(to: str) -> str:
    return await request(f"otherwise {to}")


@effect(key="other way:{to}", name="other way on a thread")
def pay_otherwise_sync(to: str) -> str:
    return request_sync(f"otherwise {to}")


FIRST: dict[str, Callable[[str], Awaitable[str]]] = {"question": pay, "doubt": wire, "look-up": transfer}
NAMES = {"question": "pay bob", "doubt": "wire bob", "look-up": "transfer bob"}


async def by_timeout(call: Awaitable[str]) -> str:
    async with asyncio.timeout(0.3):
        return await call


async def by_wait_for(call: Awaitable[str]) -> str:
    return await asyncio.wait_for(call, 0.3)


async def by_wait(call: Awaitable[str]) -> str:
    task = asyncio.ensure_future(call)
    done, _ = await asyncio.wait([task], timeout=0.3)
    if not done:
        raise TimeoutError
    return task.result()


async def by_shield(call: Awaitable[str]) -> str:
    return await asyncio.wait_for(asyncio.shield(asyncio.ensure_future(call)), 0.3)


LIMITS = {"timeout": by_timeout, "wait_for": by_wait_for, "wait": by_wait, "shield": by_shield}


@durable_task(name="is impatient", retry=AGAIN)
async def is_impatient(limit: str, first: str, *, beside: bool) -> str:
    work = asyncio.ensure_future(mail("ann")) if beside else None
    try:
        return await LIMITS[limit](FIRST[first]("bob"))
    except TimeoutError:
        return await pay_otherwise("bob")
    finally:
        if work is not None:
            await work


async def settle(log: EffectLog, run: Run[Any], first: str) -> None:
    if first == "question":
        await log.approve(run.id, "pay:bob", by="ann")
    elif first == "doubt":
        await log.resolve(run.id, "wire:bob", Applied("wire bob"), by="ann")
    else:
        found.append("transfer bob")


@pytest.mark.gate_runs(
    "sqlite-timeout-*", "sqlite-*-question-*", "sqlite-*-doubt-*", "postgres-wait_for-*-alone"
)
@pytest.mark.slow
@pytest.mark.parametrize("beside", [False, True], ids=["alone", "beside a request"])
@pytest.mark.parametrize("first", FIRST)
@pytest.mark.parametrize("limit", LIMITS)
async def test_a_timeout_around_a_question_or_doubt_sends_no_fallback(
    log: EffectLog, reached: Reached, limit: str, first: str, beside: bool
) -> None:
    if first != "question":
        loses_answer.add(NAMES[first])
    answer = keep_back("mail ann")
    async with log.worker():
        run = await log.enqueue(is_impatient, limit, first, beside=beside)
        if first == "question":
            await shop.questions(run)
        elif first == "look-up":
            await until(lambda: searched)
        if beside:
            await until(lambda: "mail ann" in shop.sent)
        await asyncio.sleep(0.3 + 3 * A_MOMENT)  # The limit passes.
        answer.set()
        if first != "look-up":
            await reached(run, "held")
        assert "otherwise bob" not in requests()
        await settle(log, run, first)
        assert await run.result(SOON) == NAMES[first]
    assert requests() == {NAMES[first]: 1} | ({"mail ann": 1} if beside else {})


@durable_task(name="is impatient as the second caller", retry=AGAIN)
async def calls_twice() -> str:
    first = asyncio.ensure_future(pay("bob"))
    if current_attempt().number == 1:
        await shop.questions(await current_log().get_run(current_attempt().run_id))
    try:
        return await asyncio.wait_for(pay("bob"), 0.05 if current_attempt().number == 1 else None)
    except TimeoutError:
        return await pay_otherwise("bob")
    finally:
        await asyncio.gather(first, return_exceptions=True)


async def test_a_second_callers_timeout_on_a_question_sends_no_fallback(
    log: EffectLog, reached: Reached
) -> None:
    async with log.worker():
        run = await log.enqueue(calls_twice)
        await reached(run, "held")
        await log.approve(run.id, "pay:bob", by="ann")
        assert await run.result(SOON) == "pay bob"
    assert requests() == {"pay bob": 1}


@durable_task(name="is impatient and makes a mistake", retry=AGAIN)
async def is_impatient_and_wrong() -> str:
    try:
        return await by_timeout(pay("bob"))
    except TimeoutError:
        return await pay_otherwise("bob")
    finally:
        if current_attempt().number == 1:
            raise ValueError("a mistake afterwards")


async def test_a_timeout_while_the_question_is_being_stored_sends_no_fallback(
    store: str, asked: Asked
) -> None:
    async def takes_its_time() -> None:  # On the engine's loop.
        await asyncio.sleep(0.6)

    slow: Any = stopping(resolve_store(store), Boundary("after", "asked", "pay:bob"), takes_its_time)
    async with EffectLog(slow, check_store=False) as log, log.worker():
        run = await log.enqueue(is_impatient_and_wrong)
        await asked(run)
        assert requests() == {}
        await log.approve(run.id, "pay:bob", by="ann")
        assert await run.result(SOON) == "pay bob"
    assert requests() == {"pay bob": 1}


@durable_task(name="is impatient on threads", retry=AGAIN)
def is_impatient_on_threads(first: str) -> str:
    call = {"question": pay_sync, "doubt": wire_sync}[first]
    with ThreadPoolExecutor(2) as pool:
        work = pool.submit(current_attempt().bind(mail_sync), "ann")
        payment = pool.submit(current_attempt().bind(call), "bob")
        try:
            return payment.result(0.3)
        except concurrent.futures.TimeoutError:
            return pay_otherwise_sync("bob")
        finally:
            work.result()


@pytest.mark.parametrize("first", ["question", "doubt"])
async def test_a_future_timeout_on_a_question_or_doubt_sends_no_fallback(
    log: EffectLog, reached: Reached, first: str
) -> None:
    if first == "doubt":
        loses_answer.add("wire bob")
    answer = keep_back("mail ann")
    async with log.worker():
        run = await log.enqueue(is_impatient_on_threads, first)
        await until(lambda: "mail ann" in shop.sent)
        await asyncio.sleep(0.3 + 3 * A_MOMENT)  # The limit passes.
        answer.set()
        await reached(run, "held")
        assert "otherwise bob" not in requests()
        await settle(log, run, first)
        assert await run.result(SOON) == NAMES[first]
    assert requests() == {NAMES[first]: 1, "mail ann": 1}


# --- programs that catch everything ------------------------------------------------------------


async def catches_everything() -> None:
    with contextlib.suppress(BaseException):
        await pay("bob")


async def returns_exceptions() -> None:
    await asyncio.gather(pay("bob"), mail("ann"), return_exceptions=True)


async def catches_the_group() -> None:
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(pay("bob"))
            group.create_task(mail("ann"))
    except BaseException:
        pass


async def catches_on_a_thread() -> None:
    def quietly() -> None:
        with contextlib.suppress(BaseException):
            pay_sync("bob")

    await asyncio.to_thread(quietly)


CATCHES = {
    function.__name__: function
    for function in (catches_everything, returns_exceptions, catches_the_group, catches_on_a_thread)
}


@durable_task(name="catches everything and goes on", retry=AGAIN)
async def goes_on(how: str) -> str:
    await CATCHES[how]()
    return await pay_otherwise("bob")


@pytest.mark.parametrize("how", CATCHES)
async def test_an_effect_after_a_swallowed_hold_is_not_sent_until_approval(
    log: EffectLog, asked: Asked, how: str
) -> None:
    beside = {"mail ann": 1} if "mail" in how or how in ("returns_exceptions", "catches_the_group") else {}
    async with log.worker():
        run = await log.enqueue(goes_on, how)
        await asked(run)
        assert requests() == beside
        await log.approve(run.id, "pay:bob", by="ann")
        assert await run.result(SOON) == "otherwise bob"
    assert requests() == {"pay bob": 1, "otherwise bob": 1} | beside
