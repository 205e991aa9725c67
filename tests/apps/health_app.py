"""Tasks for the tests of the health door: quick, long, blocking the loop."""

from __future__ import annotations

import asyncio
import multiprocessing
import time
from pathlib import Path

from effectlog import durable_task, effect
from effectlog.destinations import STRIPE


@effect(key="charge:{order}", destination=STRIPE)
async def charge(order: str) -> str:
    return f"ch_{order}"


@durable_task
async def sell(order: str) -> str:
    return await charge(order)


@durable_task
async def blocks(begun: str, seconds: float) -> None:
    Path(begun).touch()
    time.sleep(seconds)


@durable_task
async def waits_for(begun: str, go_on: str) -> None:
    Path(begun).touch()
    while not Path(go_on).exists():
        await asyncio.sleep(0.02)


@durable_task
def leaves_a_child(seconds: float) -> int:
    """Forks a process that outlives the worker."""
    context = multiprocessing.get_context("fork")
    begun = context.Event()
    child = context.Process(target=lambda: (begun.set(), time.sleep(seconds)))
    child.start()
    begun.wait()  # Its hooks for a fork have run.
    assert child.pid is not None
    return child.pid
