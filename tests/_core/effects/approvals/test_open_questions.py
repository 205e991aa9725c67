"""Danger: a body makes another payment while somebody is asked about the first, which is approved after
that. Or the many calls that wait for an answer keep the others from working."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import pytest
from asgiref.sync import async_to_sync
from support.polling import eventually

from effectlog import EffectLog, RunRecord, durable_task, effect
from effectlog._core.attempt import concurrent_work

Reached = Callable[..., Awaitable[RunRecord]]

sent: list[str] = []
asked = threading.Event()


@pytest.fixture(autouse=True)
def _fresh() -> None:
    sent.clear()
    asked.clear()


@effect(key="pay:{how}", approval="Pay by {how}?")
async def pay(how: str) -> None:
    sent.append(how)


@effect(key="pay otherwise")
async def pay_otherwise() -> None:
    sent.append("otherwise")


async def pays_twice() -> None:
    over = asyncio.Event()
    at_work = asyncio.create_task(over.wait())  # So the question is no reason to end the attempt.
    question = asyncio.create_task(pay("card"))
    while not asked.is_set():
        await asyncio.wait({question}, timeout=0.01)
    try:
        await pay_otherwise()
    finally:
        over.set()
        await asyncio.wait({question, at_work})


def on_a_loop() -> None:
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(pays_twice())


WAYS: dict[str, Callable[[], object]] = {
    "asyncio.run": lambda: asyncio.run(pays_twice()),
    "anyio.run": lambda: anyio.run(pays_twice),
    "Django": async_to_sync(pays_twice),
    "a loop": on_a_loop,
}


@durable_task(name="rests.pays on a loop of its own")
def pays_on_own_loop(way: str) -> None:
    WAYS[way]()


@durable_task(name="rests.pays")
async def pays() -> None:
    await pays_twice()


@pytest.mark.parametrize("way", ["", *WAYS])
async def test_a_body_that_goes_on_is_held(log: EffectLog, reached: Reached, way: str) -> None:
    async with log.worker():
        run = await (log.enqueue(pays_on_own_loop, way) if way else log.enqueue(pays))
        await eventually(run.record, lambda record: record.questions)
        asked.set()
        await reached(run, "held")
    assert sent == []


@durable_task(name="rests.asks on a loop of its own")
def asks_on_own_loop() -> None:
    async def main() -> None:
        await asyncio.gather(pay("card"), pay("transfer"))

    asyncio.run(main())


async def test_a_loop_of_its_own_is_not_taken_for_work(
    log: EffectLog, reached: Reached, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(concurrent_work, "STALLED_AFTER", 300.0)
    async with log.worker():
        await reached(await log.enqueue(asks_on_own_loop), "held")


@durable_task(name="rests.many ask")
async def many_ask(count: int) -> None:
    await asyncio.gather(asyncio.sleep(1.0), *(pay(str(number)) for number in range(count)))


@pytest.mark.slow
async def test_all_that_rest_look_at_the_others_together(
    log: EffectLog, reached: Reached, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks = 0
    tasks_beside = concurrent_work._tasks_beside

    def counted(*args: Any) -> Any:
        nonlocal looks
        looks += 1
        return tasks_beside(*args)

    monkeypatch.setattr(concurrent_work, "_tasks_beside", counted)
    async with log.worker():
        await reached(await log.enqueue(many_ask, 100), "held")
    # Each call may cause one look as it begins, and takes up to two when the other work has ended.
    assert looks < 400, "each took its own, ten times a second"
