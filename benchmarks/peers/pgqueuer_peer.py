"""PgQueuer: a job queue on PostgreSQL."""

from __future__ import annotations

import asyncio
from importlib import import_module
from typing import Any

from benchmarks.peers.peer import POLL, Peer, queue_rows
from benchmarks.throughput.figures import Rate
from benchmarks.throughput.timing import (
    EFFECTS,
    Stopwatch,
    p50,
)


async def _trivial(number: int) -> int:
    return number


async def _job(job: Any) -> None:
    for number in range(int(job.payload)):
        await _trivial(number)


def _limits(at_a_time: int) -> dict[str, int]:
    """The greatest batches that it allows with so many jobs at a time, as its pages advise for short ones."""
    return (
        {"batch_size": at_a_time // 2, "max_concurrent_tasks": at_a_time}
        if at_a_time > 1
        else {"batch_size": 1}
    )


async def _opened(url: str) -> tuple[Any, Any, Any]:
    pgqueuer, database = import_module("pgqueuer"), import_module("pgqueuer.db")
    connection = await import_module("asyncpg").connect(url)
    driver = database.AsyncpgDriver(connection)
    queries = import_module("pgqueuer.queries").Queries(driver)
    await queries.install()
    return connection, queries, pgqueuer.PgQueuer(driver)


async def _measured(url: str, runs: int, calls: int, at_a_time: int) -> Rate:
    drain = import_module("pgqueuer.types").QueueExecutionMode.drain
    connection, queries, worker = await _opened(url)
    # In sequence means that a job begins once the last one's end is recorded, which batches alone don't heed.
    worker.entrypoint("job", concurrency_limit=at_a_time if at_a_time == 1 else 0)(_job)
    watch = Stopwatch()
    jobs = await queries.enqueue(["job"] * runs, [str(calls).encode()] * runs, [0] * runs)
    await worker.run(mode=drain, **_limits(at_a_time))
    # It keeps no results. To ask once how all jobs ended is cheaper than its watcher.
    ended = [status for _, status in await queries.job_status(jobs)]
    rate = watch.rate(runs * calls)
    await connection.close()
    assert ended == ["successful"] * runs
    return rate


async def _latency(url: str, samples: int) -> Rate:
    connection, queries, worker = await _opened(url)
    worker.entrypoint("job")(_job)

    async def run() -> None:
        jobs = await queries.enqueue("job", str(EFFECTS).encode())
        while [status for _, status in await queries.job_status(jobs)] != ["successful"]:
            await asyncio.sleep(POLL)

    working = asyncio.create_task(worker.run(**_limits(1)))
    rate = await p50(run, samples)
    worker.shutdown.set()
    await working
    await connection.close()
    return rate


PEER = Peer(
    packages=("pgqueuer", "asyncpg", "uvloop"),
    stores=("postgres",),
    rows={**queue_rows(_measured), "latency": _latency},
    set_up="on uvloop, as its own command runs workers; for latency, the caller polls every millisecond",
    journals=False,
    started="no, only that its job was taken",
    fsync="yes",
    after_crash="its job is taken again, with all its calls",
)
