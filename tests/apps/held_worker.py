"""A worker that holds what it claims, and leaves when it is told to: a log and an owner, and nothing else."""

from __future__ import annotations

import asyncio
import os
import signal
from multiprocessing.connection import Connection

from effectlog import EffectLog, durable_task, effect
from effectlog.store.protocol import threaded


@effect(key="hold")
async def hold() -> None:
    await asyncio.sleep(600)


@durable_task(name="held.hold")
async def hold_on() -> None:
    await hold()


def main(url: str, name: str, lease: float, pipe: Connection) -> None:
    asyncio.run(_serve(url, name, lease, pipe))


async def _serve(url: str, name: str, lease: float, pipe: Connection) -> None:
    log = EffectLog(url, check_store=False, lease=lease)
    async with log, log.worker(tasks=[hold_on], concurrency=1, name=name):
        pipe.send("ready")
        if await asyncio.to_thread(pipe.recv) == "stop":
            _stop(log)
            await asyncio.to_thread(pipe.recv)


def _stop(log: EffectLog) -> None:
    """Stop, but not in the middle of a write: that would keep an SQLite file locked."""
    store = threaded(log.run_service.engine.store)
    if store is None:
        os.kill(os.getpid(), signal.SIGSTOP)
    else:
        store.hand_over(lambda _: os.kill(os.getpid(), signal.SIGSTOP))
