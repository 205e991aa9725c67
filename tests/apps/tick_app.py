"""Workers with one schedule, in a process that is killed around a tick, or lives beside others."""

from __future__ import annotations

import asyncio
import os
import signal
import sqlite3
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from datetime import datetime, timedelta
from multiprocessing.synchronize import Barrier
from typing import Any

from msgspec.structs import replace

from effectlog import EffectLog, durable_task
from effectlog._core.runs.enqueue import Enqueuer
from effectlog.store import commands as c
from effectlog.store.sqlite.store import SqliteStore

NAME = "ticks"


def task(seconds: int) -> Any:
    @durable_task(name=NAME, every=timedelta(seconds=seconds))
    async def ticks(tick: datetime) -> int:
        return int(tick.timestamp())

    return ticks


class KilledAtATick(SqliteStore):
    """Its process is killed at its first tick: before it, between its run and the next time, or after it."""

    def __init__(self, path: str, point: str) -> None:
        super().__init__(path)
        self.point = point

    def _apply(self, connection: sqlite3.Connection, commands: Sequence[c.Command]) -> list[c.Outcome]:
        if not any(isinstance(command, c.Tick) for command in commands):
            return super()._apply(connection, commands)
        if self.point == "before":
            kill()
        if self.point == "between":
            connection.set_trace_callback(lambda sql: kill() if "UPDATE effectlog_schedules" in sql else None)
        outcomes = super()._apply(connection, commands)
        kill()
        return outcomes


def kill() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def work_until_killed(path: str, point: str) -> None:
    async def main() -> None:
        ticks = task(1)
        async with EffectLog(KilledAtATick(path, point)) as log, log.worker(tasks=[ticks]):
            await asyncio.sleep(60)

    asyncio.run(main())


async def last_tick(log: EffectLog) -> float:
    (schedule,) = await log.list_schedules()
    return schedule.last_at.timestamp() if schedule.last_at else 0.0


def work_beside_others(store: str, seconds: int, workers: int, working: float, ready: Barrier) -> None:
    """Work for a while, with runs that have no key, so that nothing but the schedule keeps them apart."""
    keyed = Enqueuer.tick
    Enqueuer.tick = lambda *given: replace(keyed(*given), idempotency_key=None)  # type: ignore[method-assign]

    async def main() -> None:
        ticks = task(seconds)
        async with AsyncExitStack() as stack:
            log = await stack.enter_async_context(EffectLog(store))
            for _ in range(workers):
                await stack.enter_async_context(log.worker(tasks=[ticks]))
            await asyncio.to_thread(ready.wait)
            all_open = time.time()
            await asyncio.sleep(working)
            async with asyncio.timeout(20):  # Until two ticks follow the last change of the schedule.
                while await last_tick(log) <= all_open + seconds:
                    await asyncio.sleep(0.05)

    asyncio.run(main())
