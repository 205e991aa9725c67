"""What a big store costs: each step of a run, each list, ``doctor`` and purge beside a million runs.

    python -m benchmarks.scale [--store both] [--runs RUNS]

Prints the median milliseconds on a store without runs and on a full one, asked in turns so that whatever else
the machine does meets both, and their ratio.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from datetime import timedelta
from functools import partial

from benchmarks.failure_window.server import server
from benchmarks.filled import on_postgres, on_sqlite
from benchmarks.throughput.work import few
from effectlog import AttemptOutcome, EffectLog, RunState
from effectlog._tools.doctor.examination import examine
from effectlog.store import commands as c
from effectlog.store.from_url import resolve_store
from tests.support.postgres_commands import claim, create, do, finish, new_run, start

RUNS = 1_100_000
"""A tenth has not ended."""
ROUNDS = 300
SECONDS = 5.0
"""The longest that one comparison takes: a read that goes through the whole store has few rounds."""
PURGED = 1000
LISTS = {
    "a state that no run has": {"state": "cancelled"},
    "a task's failures": {"task": "bench", "state": "failed"},
    "an idempotency key": {"idempotency_key": "none"},
    "a correlation": {"correlation_id": "none"},
    "a parent": {"parent_id": "none"},
    "an error": {"error": "shop.Rare"},
    "a message": {"message": "never said"},
    "the last hour": {"since": timedelta(hours=1)},
    "long ago": {"until": timedelta(days=36_500)},
}


class Steps:
    """What happens to a run, each step one transaction."""

    def __init__(self, log: EffectLog) -> None:
        self._engine = log.run_service.engine
        self._fences: list[c.Fence] = []

    async def prepare(self, rounds: int) -> None:
        await self._engine.commit(create(*[new_run("bench") for _ in range(rounds)]))

    async def claim(self, _: int) -> None:
        (claimed,) = await self._engine.commit(claim("bench", limit=1, task="bench"))
        assert isinstance(claimed, c.Claimed)
        self._fences += (c.Fence(run.row.id, run.row.attempt) for run in claimed.runs)

    async def start(self, number: int) -> None:
        await self._engine.commit(start(self._fences[number]))

    async def finish(self, number: int) -> None:
        await self._engine.commit(finish(self._fences[number]))

    async def end(self, number: int) -> None:
        succeeded = AttemptOutcome.SUCCEEDED, RunState.SUCCEEDED
        await self._engine.commit(c.EndAttempt(self._fences[number], *succeeded, result=b"1"))

    async def due(self, _: int) -> None:
        await self._engine.read(self._engine.store.due(["bench"]))


class Reads:
    """What people and programs ask, and the way from enqueue to result."""

    def __init__(self, log: EffectLog) -> None:
        self._log = log

    async def latency(self, _: int) -> None:
        await (await self._log.enqueue(few, 1)).result()

    async def doctor(self, _: int) -> None:
        await examine(self._log.run_service, timedelta(days=1))

    async def doubts(self, _: int) -> None:
        await self._log.list_doubts(limit=10)

    async def questions(self, _: int) -> None:
        await self._log.list_questions()

    async def limits(self, _: int) -> None:
        await self._log.list_limits()

    async def runs(self, filters: dict[str, object], _: int) -> None:
        await self._log.list_runs(limit=10, **filters)


async def compare(name: str, rounds: int, *calls: Callable[[int], Awaitable[object]]) -> None:
    """Print the median milliseconds of the same call on the empty store and on the full one."""
    took: list[list[float]] = [[] for _ in calls]
    stop = time.perf_counter() + SECONDS
    for number in range(rounds):
        if time.perf_counter() > stop:
            break
        for call, times in zip(calls, took, strict=True):
            begun = time.perf_counter()
            await call(number)
            times.append((time.perf_counter() - begun) * 1000)
    empty, full = map(statistics.median, took)
    print(f"| {name} | {empty:.2f} | {full:.2f} | {full / empty:.2f} |")


async def compare_steps(urls: list[str], rounds: int) -> None:
    async with AsyncExitStack() as stack:
        both = [Steps(await stack.enter_async_context(EffectLog(url))) for url in urls]
        for steps in both:
            await steps.prepare(rounds)
        for name in ("claim", "start", "finish", "end", "due"):
            await compare(name, rounds, *(getattr(steps, name) for steps in both))


async def compare_reads(urls: list[str], rounds: int) -> None:
    async with AsyncExitStack() as stack:
        logs = [await stack.enter_async_context(EffectLog(url)) for url in urls]
        both = [Reads(log) for log in logs]
        for log in logs:
            await stack.enter_async_context(log.worker(tasks=[few]))
        await compare("enqueue → result", rounds, *(reads.latency for reads in both))
        for name, filters in LISTS.items():
            await compare(f"list_runs of {name}", rounds, *(partial(r.runs, filters) for r in both))
        for name in ("doubts", "questions", "limits"):
            await compare(f"list_{name}", rounds, *(getattr(reads, name) for reads in both))
        await compare("doctor", rounds, *(reads.doctor for reads in both))


async def purge(url: str) -> None:
    """Print how fast ended runs are removed, and what a create costs beside it."""
    store = resolve_store(url)
    await store.open()
    removed, took = 0, []
    begun = time.perf_counter()
    for _ in range(20):
        purging = asyncio.ensure_future(do(store, c.Purge(0.0, (RunState.SUCCEEDED,), PURGED)))
        before = time.perf_counter()
        await do(store, create(new_run("beside")))
        took.append((time.perf_counter() - before) * 1000)
        removed += (await purging).count
    rate = removed / (time.perf_counter() - begun)
    await store.close()
    print(
        f"\nA purge removes {rate:,.0f} runs a second; a create beside it takes {statistics.median(took):.1f} ms."
    )


async def measure(postgres: str | None, runs: int, rounds: int) -> None:
    """Print a table for each store."""
    places = {"SQLite": on_sqlite} | ({"PostgreSQL": partial(on_postgres, postgres)} if postgres else {})
    for name, store in places.items():
        async with store(0) as empty, store(runs) as full:
            print(f"\n| {name}, ms | no runs | {runs:,} runs | ratio |\n|---|---|---|---|")
            await compare_steps([empty, full], rounds)
            await compare_reads([empty, full], rounds)
            await purge(full)


def main(arguments: list[str] | None = None) -> int:
    """Fill stores, and compare them with empty ones."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scale", description=main.__doc__)
    parser.add_argument("--store", choices=("sqlite", "both"), default="sqlite")
    parser.add_argument("--runs", type=int, default=RUNS)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    options = parser.parse_args(arguments)
    with server("postgres" if options.store == "both" else "sqlite") as url:
        asyncio.run(measure(url, options.runs, options.rounds))
    return 0


if __name__ == "__main__":
    sys.exit(main())
