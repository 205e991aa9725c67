"""Danger: a sync task runs a loop of its own, something fails in it, and the loop's end cuts a request short,
which the next attempt sends again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import anyio
import pytest
from asgiref.sync import async_to_sync
from support.allowed_warnings import allows

from effectlog import EffectLog, Retry, current_attempt, durable_task, effect

pytestmark = allows("no-key")

sent: list[str] = []
returned: list[str] = []


@pytest.fixture(autouse=True)
def _fresh() -> None:
    sent.clear()
    returned.clear()


@effect(key="mail")
async def mail() -> str:
    sent.append("mail")
    await asyncio.sleep(0.3)
    returned.append("mail")
    return "sent"


@effect(key="hangs", timeout=0.3, in_doubt="resend")
async def hangs() -> None:
    sent.append("hangs")
    if len(sent) == 1:
        await asyncio.sleep(60)


async def fails_once() -> None:
    while not sent:
        await asyncio.sleep(0)
    if current_attempt().number == 1:
        raise OSError("something else")


async def mails() -> None:
    await asyncio.gather(mail(), fails_once())


async def leaves_in_time() -> None:
    limit = asyncio.timeout(None)

    async def expire_once_sent() -> None:
        while not sent:
            await asyncio.sleep(0)
        limit.reschedule(0)

    async def tool() -> None:
        try:
            async with limit:
                await mail()
        except TimeoutError:
            assert not returned

    await asyncio.gather(tool(), expire_once_sent())


WAYS: dict[str, Callable[[], object]] = {
    "asyncio.run": lambda: asyncio.run(mails()),
    "anyio.run": lambda: anyio.run(mails),
    "Django": async_to_sync(mails),
    "a time limit": lambda: asyncio.run(leaves_in_time()),
}


@durable_task(name="ends its loop", retry=Retry(delay=0.01))
def ends_its_loop(way: str) -> None:
    WAYS[way]()


@pytest.mark.parametrize("way", WAYS)
async def test_the_request_returns_and_is_recorded(log: EffectLog, way: str) -> None:
    run = await log.enqueue(ends_its_loop, way)
    async with log.worker():
        await run.result(30)
    (recorded,) = (await run.record()).effects
    assert (sent, returned, recorded.state) == (["mail"], ["mail"], "completed")


@durable_task(name="ends its loop beside one that hangs", retry=Retry(delay=0.01))
def ends_beside_one_that_hangs() -> None:
    async def main() -> None:
        await asyncio.gather(hangs(), fails_once())

    asyncio.run(main())


async def test_one_that_hangs_has_its_own_time(log: EffectLog) -> None:
    run = await log.enqueue(ends_beside_one_that_hangs)
    async with log.worker():
        await run.result(30)
    assert sent == ["hangs", "hangs"]
