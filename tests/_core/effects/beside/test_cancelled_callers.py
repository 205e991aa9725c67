"""Danger: something beside a request ends, its caller is cancelled, and the next attempt sends it again."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import pytest
from support import side_by_side as shop
from support.allowed_warnings import allows
from support.side_by_side import (
    A_MOMENT,
    AGAIN,
    SOON,
    WAYS,
    keep_back,
    mail,
    makes,
    questions,
    requests,
    until,
)

from effectlog import (
    Destination,
    EffectLog,
    RunFailed,
    RunRecord,
    SlowDown,
    current_attempt,
    durable_task,
    effect,
)

pytestmark = allows("caught-doubt", "no-key")

Reached = Callable[..., Awaitable[RunRecord]]


@pytest.mark.parametrize("order", [("mail ann", "pay bob"), ("pay bob", "mail ann")], ids=" ".join)
@pytest.mark.parametrize("way", WAYS)
async def test_a_concurrent_question_does_not_interrupt_a_request(
    log: EffectLog, reached: Reached, way: str, order: tuple[str, str]
) -> None:
    answer = keep_back("mail ann")
    async with log.worker():
        run = await log.enqueue(*makes(way, *order))
        await until(lambda: "mail ann" in shop.sent)
        await questions(run)
        await asyncio.sleep(A_MOMENT)
        answer.set()
        assert {effect.key: str(effect.state) for effect in (await reached(run, "held")).effects} == {
            "mail:ann": "completed"
        }
        await log.approve(run.id, "pay:bob", by="ann")
        assert await run.result(SOON) == list(order)
    assert requests() == {"mail ann": 1, "pay bob": 1}


# --- what else ends beside it ------------------------------------------------------------------

BANK = Destination("tests/side by side")
broke: list[int] = []
"""The attempts in which something beside the request has ended."""


@pytest.fixture(autouse=True)
def _nothing_broke() -> None:
    broke.clear()


async def breaks() -> None:
    """Fail in the first attempt, once the mail is under way."""
    await until(lambda: "mail ann" in shop.sent)
    broke.append(current_attempt().number)
    if len(broke) == 1:
        raise ValueError("a mistake beside the mail")


@effect(key="busy", destination=BANK)
async def is_busy() -> None:
    await breaks_by_asking_for_a_pause()


async def breaks_by_asking_for_a_pause() -> None:
    await until(lambda: "mail ann" in shop.sent)
    broke.append(current_attempt().number)
    if len(broke) == 1:
        raise SlowDown(retry_after=0.05)


@effect(key="refund", approval="Refund?", approval_within=0.2)
async def refund() -> None:
    raise AssertionError("nobody has approved it")


async def is_never_approved() -> None:
    await until(lambda: "mail ann" in shop.sent)
    try:
        await refund()
    finally:
        broke.append(current_attempt().number)


async def is_done_first() -> None:
    await until(lambda: "mail ann" in shop.sent)
    broke.append(current_attempt().number)


async def by_a_task_group(beside: Callable[[], Awaitable[None]]) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(mail("ann"))
        group.create_task(beside())  # type: ignore[arg-type]


async def by_anyio(beside: Callable[[], Awaitable[None]]) -> None:
    async with anyio.create_task_group() as group:
        group.start_soon(mail, "ann")
        group.start_soon(beside)


async def by_a_wait(beside: Callable[[], Awaitable[None]]) -> None:
    tasks = [asyncio.ensure_future(mail("ann")), asyncio.ensure_future(beside())]
    done, left = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in left:
        task.cancel()
    await asyncio.wait(tasks)
    for task in done:
        task.result()
    if current_attempt().number == 1:
        raise ValueError("a mistake after the wait")


HOW = {"task group": by_a_task_group, "anyio": by_anyio, "wait": by_a_wait}
BESIDE = {
    "an error": breaks,
    "a pause that is asked for": is_busy,
    "nothing but an end": is_done_first,
    "a question that expires": is_never_approved,
}


@durable_task(name="mails beside something that ends", retry=AGAIN)
async def mails_beside(how: str, what: str) -> None:
    await HOW[how](BESIDE[what])


@pytest.mark.parametrize("what", BESIDE)
@pytest.mark.parametrize("how", HOW)
async def test_a_request_completes_once_however_its_sibling_ends(log: EffectLog, how: str, what: str) -> None:
    answer = keep_back("mail ann")
    async with log.worker():
        run = await log.enqueue(mails_beside, how, what)
        if how != "wait" and what == "nothing but an end":
            answer.set()
        await until(lambda: broke)
        await asyncio.sleep(A_MOMENT)
        answer.set()
        if what == "a question that expires":
            with pytest.raises(RunFailed, match="was not approved in time"):
                await run.result(SOON)
            await run.retry()
            with contextlib.suppress(RunFailed):  # After a wait the mail comes first now, and that is all.
                await run.result(SOON)
        else:
            await run.result(SOON)
        record = await run.record()
    assert requests() == {"mail ann": 1}
    assert {one.key: str(one.state) for one in record.effects}["mail:ann"] == "completed"


@durable_task(name="mails again after a mistake", retry=AGAIN)
async def mails_again() -> Any:
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(mail("ann"))
            group.create_task(breaks())
    except* ValueError:
        pass
    return await mail("ann")


async def test_a_call_repeated_after_cancellation_gets_the_first_requests_result(log: EffectLog) -> None:
    answer = keep_back("mail ann")
    async with log.worker():
        run = await log.enqueue(mails_again)
        await until(lambda: broke)
        await asyncio.sleep(A_MOMENT)
        answer.set()
        assert await run.result(SOON) == "mail ann"
        assert len((await run.record()).attempts) == 1
    assert requests() == {"mail ann": 1}
