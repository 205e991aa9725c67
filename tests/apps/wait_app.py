"""A task with an effect on each side of its waits, and processes that stop somewhere around them."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path
from typing import Any

from effectlog import EffectLog, durable_task, effect, signal, sleep
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.sqlite.store import SqliteStore
from effectlog.testing.crash_points import Boundary, stopping

LEASE = 2.0


@effect(key="{where}")
async def note(where: str, order: str) -> str:
    """Something outside remembers it: a line of the file that the order names, if it names one."""
    if os.sep in order:
        with Path(order).open("a", encoding="utf-8") as file:
            file.write(f"{where}\n")
    return where


@signal(key="delivery:{order}")
async def delivered(order: str) -> str:
    raise NotImplementedError


@durable_task(name="follow up")
async def follow_up(order: str, nap: float) -> str:
    await note("before", order)
    await sleep("nap", nap)
    if await delivered.within("deadline", nap, order) is None:
        await note("reminder", order)
    carrier = await delivered(order)
    await note("after", order)
    return carrier


def store_at(place: str) -> Any:
    """``place``: the path of a file, or a server's URL and a schema."""
    url, _, schema = place.partition(" ")
    return PostgresStore(url, schema=schema) if schema else SqliteStore(place)


def stand_still(number: int, until: str) -> None:
    """Get this signal until a file says that it was enough; other threads go on in between."""
    while not Path(until).exists():
        os.kill(os.getpid(), number)
        time.sleep(0.02)


def work_until_stopped(place: str, point: Boundary | None, number: int, until: str) -> None:
    """Work until this point is reached, where the process gets this signal; then end in order, if it can."""

    async def main() -> None:
        went_on = asyncio.Event()
        loop = asyncio.get_running_loop()

        async def stop() -> None:
            stand_still(number, until)
            loop.call_soon_threadsafe(went_on.set)

        store = stopping(store_at(place), point, stop)
        async with EffectLog(store, check_store=False, lease=LEASE) as log, log.worker():
            if point is None:
                await _until_parked(log)
                await stop()
            await went_on.wait()

    asyncio.run(main())


async def _until_parked(log: EffectLog) -> None:
    while not await log.list_runs(state="waiting"):
        await asyncio.sleep(0.005)


def send_until_stopped(place: str, point: Boundary, number: int, until: str, order: str) -> None:
    """Answer, and get this signal before anybody learns that the answer is stored."""

    async def main() -> None:
        async def stop() -> None:
            stand_still(number, until)

        store = stopping(store_at(place), point, stop)
        async with EffectLog(store, check_store=False, lease=LEASE) as log:
            run = await log.find_run(follow_up, order)
            await run.send(delivered.key(order), "UPS", by="webhook")

    asyncio.run(main())
