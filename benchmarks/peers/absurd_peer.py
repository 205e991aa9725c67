"""Absurd: durable tasks whose rules are functions of PostgreSQL."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from importlib import import_module
from typing import Any

from benchmarks.peers.peer import POLL, Peer
from benchmarks.throughput.figures import Rate
from benchmarks.throughput.timing import (
    AT_A_TIME,
    CALLERS,
    EFFECTS,
    LongRun,
    Stopwatch,
    by_callers,
    p50,
)

_WORKERS = 10
"""A worker has one connection, and its pages advise more workers for more speed. Ten that take ten tasks each
did three times as much as one that takes a hundred."""
_BUSY_POLL = 0.02
"""Seconds between polls under load, where more of them would take time from the work."""


async def _trivial() -> int:
    return 1


@contextlib.asynccontextmanager
async def installed(url: str) -> AsyncIterator[tuple[Any, Any]]:
    """A connection to a database with its schema, and a client that uses this connection."""
    async with await import_module("psycopg").AsyncConnection.connect(url, autocommit=True) as connection:
        # Its command "init" runs the same statements, but needs the program psql.
        await connection.execute(import_module("absurdctl").BUNDLED_SCHEMA_SQL)
        client = import_module("absurd_sdk").AsyncAbsurd(connection)
        await client.create_queue()
        yield connection, client


@contextlib.asynccontextmanager
async def _clients(url: str, count: int) -> AsyncIterator[list[Any]]:
    clients = [import_module("absurd_sdk").AsyncAbsurd(url) for _ in range(count)]
    try:
        for client in clients:
            await client.list_queues()  # Connects, before the clock starts.
        yield clients
    finally:
        for client in clients:
            await client.close()


@contextlib.asynccontextmanager
async def _working(
    workers: list[Any], poll: float, numbers: Callable[[], Iterable[int]] = lambda: range(EFFECTS)
) -> AsyncIterator[None]:
    async def steps(_params: None, context: Any) -> int:
        return len([await context.step(f"call-{number}", _trivial) for number in numbers()])

    async with asyncio.TaskGroup() as group:
        for worker in workers:
            worker.register_task("steps")(steps)
            group.create_task(worker.start_worker(concurrency=AT_A_TIME // _WORKERS, poll_interval=poll))
        yield
        for worker in workers:
            worker.stop_worker()


async def _spawn(client: Any) -> Any:
    return (await client.spawn("steps", None, queue="default"))["task_id"]


async def _result(client: Any, task: Any, poll: float) -> Any:
    """Its own ``await_task_result`` sleeps 50 ms at first and longer each time, with no option for less."""
    while (found := await client.fetch_task_result(task)).state not in ("completed", "failed", "cancelled"):
        await asyncio.sleep(poll)
    assert found.state == "completed", found
    return found.result


async def _fetch_all(client: Any, tasks: list[Any]) -> None:
    results = [await _result(client, task, _BUSY_POLL) for task in tasks]
    assert results == [EFFECTS] * len(tasks)


async def _side_by_side(url: str, runs: int) -> Rate:
    async with installed(url) as (connection, client), _clients(url, _WORKERS) as workers:
        watch = Stopwatch()
        async with connection.transaction():  # One commit for all.
            tasks = [await _spawn(client) for _ in range(runs)]
        async with _working(workers, _BUSY_POLL):
            await _fetch_all(client, tasks)
            return watch.rate(runs * EFFECTS)


async def _one_by_one(url: str, runs: int) -> Rate:
    async with (
        installed(url) as (_, client),
        _clients(url, CALLERS) as callers,
        _clients(url, _WORKERS) as workers,
        _working(workers, _BUSY_POLL),
    ):
        watch = Stopwatch()
        tasks = await by_callers([partial(_spawn, caller) for caller in callers], runs)
        await _fetch_all(client, tasks)
        return watch.rate(runs * EFFECTS)


async def _executed(url: str, timed: LongRun) -> LongRun:
    async with (
        installed(url) as (_, client),
        _clients(url, 1) as workers,
        _working(workers, POLL, timed.attempt),
    ):
        await _result(client, await _spawn(client), 0.25)  # Seldom: the time is taken inside the task.
    return timed


async def _in_sequence(url: str, effects: int) -> Rate:
    return (await _executed(url, LongRun(effects))).last_attempt()


async def _replay(url: str, effects: int) -> Rate:
    return (await _executed(url, LongRun(effects, twice=True))).replay()


async def _latency(url: str, samples: int) -> Rate:
    async with installed(url) as (_, client), _clients(url, 1) as workers, _working(workers, POLL):

        async def run() -> None:
            await _result(client, await _spawn(client), POLL)

        return await p50(run, samples)


PEER = Peer(
    packages=("absurd-sdk", "absurdctl"),
    stores=("postgres",),
    rows={
        "side_by_side": _side_by_side,
        "one_by_one": _one_by_one,
        "sequence": _in_sequence,
        "latency": _latency,
        "replay": _replay,
    },
    set_up="a connection for each worker and caller; ten workers side by side; for latency, worker and caller poll every millisecond",
    runs_divisor=2,
    journals=True,
    started="no, it is recorded at its end",
    fsync="yes",
    after_crash="it is repeated in its task's next attempt",
)
