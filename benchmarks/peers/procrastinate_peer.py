"""Procrastinate: a task queue on PostgreSQL."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from importlib import import_module
from typing import Any

from benchmarks.peers.peer import POLL, Peer, queue_rows
from benchmarks.throughput.figures import Rate
from benchmarks.throughput.timing import (
    EFFECTS,
    Stopwatch,
    p50,
)

_WORKERS = 10
"""A worker takes one job after the other, however many it may execute at a time. Its pages advise more
workers for more speed; ten did half as much again as one."""
_POOL = 20
"""Its pages advise a pool near the number of jobs where these are short. Beyond 20, two cores gained
nothing."""


async def _trivial(number: int) -> int:
    return number


async def _job(calls: int) -> None:
    for number in range(calls):
        await _trivial(number)


@contextlib.asynccontextmanager
async def _opened(url: str) -> AsyncIterator[tuple[Any, Any]]:
    procrastinate: Any = import_module("procrastinate")
    connector = procrastinate.PsycopgConnector(conninfo=url, min_size=_POOL, max_size=_POOL)
    app = procrastinate.App(connector=connector)
    task = app.task(name="job")(_job)
    async with app.open_async():
        await app.schema_manager.apply_schema_async()
        yield app, task


async def _measured(url: str, runs: int, calls: int, at_a_time: int) -> Rate:
    workers = min(_WORKERS, at_a_time)
    options = {"concurrency": at_a_time // workers, "wait": False, "install_signal_handlers": False}
    async with _opened(url) as (app, task):
        watch = Stopwatch()
        await task.batch_defer_async(*[{"calls": calls}] * runs)
        await asyncio.gather(*(app.run_worker_async(**options) for _ in range(workers)))
        # It keeps no results. All that can be fetched is which jobs have succeeded.
        ended = list(await app.job_manager.list_jobs_async(status="succeeded"))
        rate = watch.rate(runs * calls)
    assert len(ended) == runs
    return rate


async def _latency(url: str, samples: int) -> Rate:
    async with _opened(url) as (app, task):

        async def run() -> None:
            job = await task.defer_async(calls=EFFECTS)
            while (await app.job_manager.get_job_status_async(job)).value != "succeeded":
                await asyncio.sleep(POLL)

        working = asyncio.create_task(app.run_worker_async(install_signal_handlers=False))
        rate = await p50(run, samples)
        working.cancel()
        await asyncio.wait([working])
    return rate


PEER = Peer(
    packages=("procrastinate",),
    stores=("postgres",),
    rows={**queue_rows(_measured), "latency": _latency},
    set_up="ten workers side by side; for latency, the caller polls every millisecond",
    journals=False,
    started="no, only that its job was taken",
    fsync="yes",
    after_crash="its job stays *doing* until your code retries it",
)
