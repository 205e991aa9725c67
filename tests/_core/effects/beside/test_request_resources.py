"""Danger: a request outlives its caller, and the loop, client or transaction that it needs does not."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import asyncpg
import pytest
from support import side_by_side as shop
from support.side_by_side import (
    A_MOMENT,
    AGAIN,
    SOON,
    keep_back,
    loses_answer,
    mail,
    mail_sync,
    pay,
    request,
    requests,
    until,
)

from effectlog import EffectLog, QuestionRecord, current_attempt, current_transaction, durable_task, effect

Asked = Callable[..., Awaitable[list[QuestionRecord]]]


async def breaks_once() -> None:
    """Fail in the first attempt, once something is under way."""
    await until(lambda: shop.sent)
    if current_attempt().number == 1:
        raise ValueError("a mistake beside it")


async def beside_a_mistake(call: Callable[[], Awaitable[Any]]) -> Any:
    async with asyncio.TaskGroup() as group:
        task = group.create_task(call())  # type: ignore[arg-type]
        group.create_task(breaks_once())
    return task.result()


# --- its loop ----------------------------------------------------------------------------------


@durable_task(name="has a loop of its own", retry=AGAIN)
def has_its_own_loop() -> str:
    return str(asyncio.run(beside_a_mistake(lambda: mail("ann"))))


@durable_task(name="has a loop on a thread", retry=AGAIN)
async def has_a_loop_on_a_thread() -> str:
    return await asyncio.to_thread(lambda: asyncio.run(beside_a_mistake(lambda: mail("ann"))))


@durable_task(name="has a thread beside a mistake", retry=AGAIN)
async def has_a_thread() -> str:
    return str(await beside_a_mistake(lambda: asyncio.to_thread(mail_sync, "ann")))


@durable_task(name="has a group in a group", retry=AGAIN)
async def has_a_group_in_a_group() -> str:
    async def inner() -> str:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(mail("ann"))
        return task.result()

    return str(await beside_a_mistake(inner))


@durable_task(name="shields its mail", retry=AGAIN)
async def shields() -> str:
    return str(await beside_a_mistake(_shielded))


async def _shielded() -> str:
    return await asyncio.shield(mail("ann"))


@pytest.mark.parametrize(
    "task",
    [has_its_own_loop, has_a_loop_on_a_thread, has_a_thread, has_a_group_in_a_group, shields],
    ids=lambda task: task.__name__,
)
async def test_a_request_is_sent_once_on_any_loop_or_thread_if_a_sibling_fails(
    log: EffectLog, task: Any
) -> None:
    answer = keep_back("mail ann")
    async with log.worker():
        run = await log.enqueue(task)
        await until(lambda: shop.sent)
        await asyncio.sleep(2 * A_MOMENT)
        answer.set()
        assert await run.result(SOON) == "mail ann"
    assert requests() == {"mail ann": 1}


@durable_task(name="asks on a loop of its own", retry=AGAIN)
def asks_on_its_own_loop() -> list[str]:
    async def main() -> list[str]:
        return await asyncio.gather(mail("ann"), pay("bob"))

    return asyncio.run(main())


async def test_an_approval_works_inside_a_sync_tasks_own_event_loop(log: EffectLog, asked: Asked) -> None:
    async with log.worker():
        run = await log.enqueue(asks_on_its_own_loop)
        await asked(run)
        assert requests() == {"mail ann": 1}
        await log.approve(run.id, "pay:bob", by="ann")
        assert await run.result(SOON) == ["mail ann", "pay bob"]
    assert requests() == {"mail ann": 1, "pay bob": 1}


# --- its client --------------------------------------------------------------------------------


class Client:
    """As HTTP clients are: closing it breaks its requests off."""

    closed = False

    async def send(self, call: str) -> str:
        answer = await request(call)
        if self.closed:
            raise ConnectionResetError("the client was closed")
        return answer


@contextlib.asynccontextmanager
async def client() -> AsyncIterator[Client]:
    opened = Client()
    try:
        yield opened
    finally:
        opened.closed = True


@effect(key="mail:{to}", name="mail by a client", ignore=["by"])
async def mail_by(by: Client, to: str) -> str:
    return await by.send(f"mail {to}")


@durable_task(name="has a client of its own", retry=AGAIN)
async def has_a_client() -> str:
    async with client() as opened:
        return str(await beside_a_mistake(lambda: mail_by(opened, "ann")))


async def test_a_requests_client_stays_open_when_a_sibling_fails(log: EffectLog) -> None:
    answer = keep_back("mail ann")
    async with log.worker():
        run = await log.enqueue(has_a_client)
        await until(lambda: shop.sent)
        await asyncio.sleep(2 * A_MOMENT)
        answer.set()
        assert await run.result(SOON) == "mail ann"
    assert requests() == {"mail ann": 1}


# --- its transaction ---------------------------------------------------------------------------


@effect(key="book", transactional=True)
async def book() -> str:
    await current_transaction().execute("INSERT INTO bookings VALUES ('A-1')")
    return await request("book it")


@durable_task(name="books beside a mistake", retry=AGAIN)
async def books() -> str:
    return str(await beside_a_mistake(book))


async def test_a_transactional_effect_commits_once_when_a_sibling_fails(postgres_database: str) -> None:
    """On SQLite such effects block, and nobody can interrupt them."""
    connection = await asyncpg.connect(postgres_database)
    await connection.execute("CREATE TABLE bookings (name text)")
    answer = keep_back("book it")
    async with EffectLog(postgres_database) as log, log.worker():
        run = await log.enqueue(books)
        await until(lambda: shop.sent)
        await asyncio.sleep(2 * A_MOMENT)
        answer.set()
        assert await run.result(SOON) == "book it"
    assert await connection.fetchval("SELECT count(*) FROM bookings") == 1
    await connection.close()


# --- whoever would hear of its error -----------------------------------------------------------


async def test_a_cancelled_callers_error_is_not_logged_as_never_retrieved(
    log: EffectLog, caplog: pytest.LogCaptureFixture
) -> None:
    answer = keep_back("mail ann")
    loses_answer.add("mail ann")
    with caplog.at_level(logging.ERROR, "asyncio"):
        async with log.worker():
            run = await log.enqueue(has_a_group_in_a_group)
            await until(lambda: shop.sent)
            await asyncio.sleep(2 * A_MOMENT)
            answer.set()
            assert await run.result(SOON) == "mail ann"
    assert requests() == {"mail ann": 2}, "its answer was lost, and it may be sent again"
    assert "never retrieved" not in caplog.text
