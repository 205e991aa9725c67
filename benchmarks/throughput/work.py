"""The tasks that are measured: trivial effects, so that what is left is effectlog's own cost."""

from __future__ import annotations

import time

from benchmarks.throughput.timing import LongRun
from effectlog import Retry, durable_task, effect


@effect(key="effect:{number}")
async def trivial(number: int) -> int:
    """Does nothing."""
    return number


@effect(key="effect:{number}")
def trivial_sync(number: int) -> int:
    """Does nothing, in the calling thread."""
    return number


@durable_task
async def few(effects: int) -> int:
    """A run of a few effects, one after the other."""
    for number in range(effects):
        await trivial(number)
    return effects


@durable_task
def few_sync(effects: int) -> int:
    """The same in a thread."""
    for number in range(effects):
        trivial_sync(number)
    return effects


long_runs: list[LongRun] = []
"""The last one times ``many``, whose worker must be in this process."""


@durable_task(retry=Retry(max_attempts=2, delay=0.0))
async def many() -> None:
    """A run of many effects, timed from inside."""
    for number in long_runs[-1].attempt():
        await trivial(number)


@durable_task
async def started_at() -> float:
    """When a worker began with it, on the clock that all processes share."""
    return time.monotonic()
