"""Counts what a claim of 20 runs costs beside a small and a large backlog: ``python -m benchmarks.backlog``.

SQLite counts the steps of its virtual machine in the whole claim. PostgreSQL counts the buffers of the
statements that search for runs. Then come the blocked lines of ``lines.py``. Exits with 1 if the large
backlog more than doubles a count, or the long line raises one by half.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import sqlite3
import sys
from contextlib import AsyncExitStack, closing
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest import mock

import psycopg

from benchmarks import lines
from effectlog.store import commands as c
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.sqlite.store import SqliteStore
from tests.support.postgres_server import Server


class Backlog(NamedTuple):
    key: str
    """SQL for the key of run ``n`` of ``size``."""
    busy: int = 0
    """How many of the oldest runs are running."""
    due_at: str = "n"


BACKLOGS = {
    "many keys": Backlog("'k' || n"),
    "one huge key before 100 others": Backlog("CASE WHEN n > {size} - 100 THEN 'k' || n ELSE 'huge' END", 1),
    "all 300 keys busy": Backlog("'k' || (n % 300)", 300),
    "a busy key among sleeping ones": Backlog(
        "CASE n % 2 WHEN 0 THEN 'k' || n ELSE 'huge' END", 1, "CASE n % 2 WHEN 0 THEN 9e9 ELSE n END"
    ),
}
TASKS: dict[str, dict[str, Any]] = {"concurrency_key": {"keyed": True}, "fair_key": {"fair": True}}
FILL = """
WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {{size}})
INSERT INTO {runs} (id, task, state, due_at, created_at, concurrency_key, args)
SELECT 'run-' || n, 'task', 'pending', {of.due_at}, n, {of.key}, {args} FROM numbers"""
SEARCHED = """SELECT coalesce(sum(shared_blks_hit + shared_blks_read), 0) FROM pg_stat_statements
WHERE query LIKE '%due_at, seq%'"""


async def on_sqlite(stack: AsyncExitStack, backlog: Backlog, size: int) -> tuple[Any, Any]:
    """Return a store with the backlog, and a function that reads its counter."""
    path, connect, tens = f"{stack.enter_context(TemporaryDirectory())}/runs.db", sqlite3.connect, []

    def counting(*args: Any, **options: Any) -> sqlite3.Connection:
        connection = connect(*args, **options)
        connection.set_progress_handler(lambda: tens.append(None), 10)
        return connection

    with mock.patch("sqlite3.connect", counting):
        await (store := SqliteStore(path)).open()
    stack.push_async_callback(store.close)
    with closing(connect(path, isolation_level=None)) as file:
        file.execute("PRAGMA cache_size = -500000")
        file.execute(FILL.format(runs="effectlog_runs", of=backlog, args="x'5b5d'").format(size=size))
    return store, lambda: 10 * len(tens)


async def on_postgresql(stack: AsyncExitStack, backlog: Backlog, size: int) -> tuple[Any, Any]:
    server = Server(shared_preload_libraries="pg_stat_statements", autovacuum="off")
    await asyncio.to_thread(server.start)
    stack.callback(server.stop, how=signal.SIGQUIT)
    url = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
    await (store := PostgresStore(url)).open()
    stack.push_async_callback(store.close)
    sql = stack.enter_context(psycopg.connect(url, autocommit=True)).execute
    sql(FILL.format(runs="effectlog.runs", of=backlog, args="'[]'").format(size=size))
    sql("CREATE EXTENSION pg_stat_statements; ANALYZE effectlog.runs")
    return store, lambda: int(sql(SEARCHED).fetchone()[0])


STORES = {"sqlite": on_sqlite, "postgresql": on_postgresql}


async def costs(kind: str, backlog: Backlog, size: int) -> dict[str, tuple[int, int]]:
    """Return the cost of each task's claim, and how many runs it took."""
    async with AsyncExitStack() as stack:
        store, counter = await STORES[kind](stack, backlog, size)

        async def claim(limit: int, **options: Any) -> tuple[int, int]:
            before, tasks = counter(), (c.TaskLimit(("task",), **options),)
            (claimed,) = await store.apply([c.Claim("owner", "worker", 600.0, tasks, limit)])
            return counter() - before, len(claimed.runs)

        await claim(backlog.busy)
        return {name: await claim(20, **options) for name, options in TASKS.items()}


async def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stores", nargs="+", choices=STORES, default=list(STORES))
    parser.add_argument("--sizes", nargs=2, type=int, default=[10_000, 1_000_000])
    parser.add_argument("--lines", nargs=2, type=int, default=[1_000, 10_000])
    options, missed = parser.parse_args(), False
    print("| store | backlog | task | {:,} runs | {:,} runs | ratio |".format(*options.sizes))
    print("|---|---|---|---|---|---|")
    for kind in options.stores:
        for name, backlog in BACKLOGS.items():
            small, large = [await costs(kind, backlog, size) for size in options.sizes]
            for task in TASKS:
                few, many = small[task][0], large[task][0]
                print(f"| {kind} | {name} | {task} | {few:,} | {many:,} | {many / few:.2f} |", flush=True)
                missed |= many > 2 * few
    return await asyncio.to_thread(lines.report_blocked, options.stores, options.lines) or missed


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
