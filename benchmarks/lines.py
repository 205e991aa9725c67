"""Times 1,000 ordered runs on 100 keys beside DBOS's partitioned queue: ``python -m benchmarks.lines``.

DBOS is no dependency: without it, its column is left out. ``benchmarks.backlog`` prints the blocked lines.
"""

from __future__ import annotations

import asyncio
import signal as signals
import sqlite3
import statistics
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from importlib import import_module, metadata, util
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest import mock

import psycopg

from effectlog import EffectLog, Run, durable_task, effect, signal
from tests.support.postgres_server import Server

RUNS, KEYS, ROUNDS = 1_000, 100, 3
done: dict[str, list[int]] = defaultdict(list)


@signal(key="go")
async def go() -> None:
    raise NotImplementedError


@effect(key="note", in_doubt="resend")
async def note(key: str, number: int) -> None:
    done[key].append(number)


async def _turn(key: str, number: int) -> None:
    if number < 0:
        await go()
    await note(key, number)


def _declared() -> Any:
    """Return the ordered task. Declared at import, it would stop the tests' workers on other stores."""
    return durable_task(name="lines.turn", concurrency_key="{key}", ordered=True)(_turn)


@contextmanager
def new_store(kind: str, *, counted: bool) -> Iterator[tuple[str, Callable[[], int]]]:
    """Yield an empty store's address, and a function that counts its statements so far."""
    with ExitStack() as stack:
        if kind == "postgresql":
            settings = {"shared_preload_libraries": "pg_stat_statements"} if counted else {}
            server = Server(**settings).start()
            stack.callback(server.stop, how=signals.SIGQUIT)
            url = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
            sql = stack.enter_context(psycopg.connect(url, autocommit=True)).execute
            sql("CREATE EXTENSION pg_stat_statements")
            yield url, lambda: int(sql("SELECT sum(calls) FROM pg_stat_statements").fetchone()[0])
            return
        connect, statements = sqlite3.connect, []

        def counting(*args: Any, **options: Any) -> sqlite3.Connection:
            connection = connect(*args, **options)
            connection.set_trace_callback(lambda _: statements.append(None))
            return connection

        stack.enter_context(mock.patch("sqlite3.connect", counting if counted else connect))
        yield f"{stack.enter_context(TemporaryDirectory())}/runs.db", lambda: len(statements)


def _calls(runs: int) -> list[tuple[str, int]]:
    return [(f"key {number % KEYS}", number) for number in range(runs)]


def _check(runs: int) -> None:
    assert sum(map(len, done.values())) == runs, "a run is missing"
    assert all(numbers == sorted(numbers) for numbers in done.values()), "a run has passed another"
    done.clear()


async def _until(run: Run[Any], state: str) -> None:
    while (await run.record()).state != state:
        await asyncio.sleep(0.1)


# --- A blocked line -----------------------------------------------------------------------------------------


class Cost(NamedTuple):
    statements: float
    milliseconds: float


def blocked(kind: str, size: int, others: int = RUNS) -> dict[str, Cost]:
    """Return, for each run, the cost of joining and of leaving a line, and of other keys' runs beside it."""
    with new_store(kind, counted=True) as (url, statements):
        return asyncio.run(_blocked(url, statements, size, others))


async def _blocked(url: str, statements: Callable[[], int], size: int, others: int) -> dict[str, Cost]:
    found: dict[str, Cost] = {}
    turn = _declared()
    done.clear()  # An interrupted measurement leaves its runs there.

    @asynccontextmanager
    async def measured(phase: str, runs: int) -> AsyncIterator[None]:
        before, began = statements(), time.perf_counter()
        async with log.worker(tasks=[turn]):
            yield
            seconds = time.perf_counter() - began
        found[phase] = Cost((statements() - before) / runs, 1000 * seconds / runs)

    async def other_keys(phase: str) -> None:
        runs = await log.enqueue_many(turn, _calls(others))
        async with measured(phase, others):
            await asyncio.gather(*(run.result() for run in runs[-KEYS:]))
        _check(others)

    async with EffectLog(url) as log:
        await other_keys("other keys, without the line")
        front, *_, last = await log.enqueue_many(turn, [("line", one) for one in range(-1, size)])
        async with measured("joining the line", size):
            await _until(last, "waiting")
        await other_keys("other keys, beside the line")
        await front.send("go", None, by="the benchmark")
        async with measured("leaving the line", size):
            await last.result()
        _check(size + 1)
    return found


def report_blocked(kinds: Sequence[str], sizes: Sequence[int]) -> bool:
    """Print the statements and the time for each run. Return whether the long line has raised a count."""
    missed = False
    print("\n| store | for each run | line of {:,} | line of {:,} | ratio of statements |".format(*sizes))
    print("|---|---|---|---|---|")
    for kind in kinds:
        short, long = [blocked(kind, size) for size in sizes]
        for phase, few in short.items():
            cells = (
                f"{one.statements:.1f} statements, {one.milliseconds:.1f} ms" for one in (few, long[phase])
            )
            ratio = long[phase].statements / few.statements
            print(f"| {kind} | {phase} | {' | '.join(cells)} | {ratio:.2f} |", flush=True)
            missed |= ratio > 1.5
    return missed


# --- Free lines ---------------------------------------------------------------------------------------------


def with_effectlog(url: str) -> float:
    """Return the seconds from the first enqueue to the last result. Each run is enqueued on its own."""
    turn = _declared()

    async def work() -> float:
        async with EffectLog(url) as log, log.worker(tasks=[turn]):
            began = time.perf_counter()
            runs = [await log.enqueue(turn, *call) for call in _calls(RUNS)]
            for run in runs[-KEYS:]:
                await run.result()
            return time.perf_counter() - began

    return asyncio.run(work())


def with_dbos(url: str) -> float:
    """The same with a step in each workflow. Its queue polls a hundred times as often as by default."""
    dbos = import_module("dbos")
    if "://" not in url:
        with closing(sqlite3.connect(url)) as connection:  # It sets no journal mode itself.
            connection.execute("PRAGMA journal_mode = WAL")
        url = f"sqlite:///{url}"
    dbos.DBOS(config={"name": "peer", "system_database_url": url, "log_level": "ERROR"})

    @dbos.DBOS.step()
    def step(key: str, number: int) -> None:
        done[key].append(number)

    @dbos.DBOS.workflow()
    def flow(key: str, number: int) -> None:
        step(key, number)

    dbos.DBOS.launch()
    try:
        queue = dbos.DBOS.register_queue("lines", partition_concurrency=1, polling_interval_sec=0.01)
        with dbos.SetEnqueueOptions(queue_partition_key="warm"):  # It finds a new queue only after a while.
            queue.enqueue(flow, "warm", 0).get_result()
        done.clear()
        began, handles = time.perf_counter(), []
        for key, number in _calls(RUNS):
            with dbos.SetEnqueueOptions(queue_partition_key=key):
                handles.append(queue.enqueue(flow, key, number))
        for handle in handles[-KEYS:]:
            handle.get_result(polling_interval_sec=0.01)
        return time.perf_counter() - began
    finally:
        dbos.DBOS.destroy(destroy_registry=True)


def main() -> None:
    systems = {"effectlog": with_effectlog}
    if util.find_spec("dbos"):
        systems[f"dbos {metadata.version('dbos')}"] = with_dbos
    print(f"| runs a second | {' | '.join(systems)} |\n|---|{'---|' * len(systems)}")
    for kind in ("sqlite", "postgresql"):
        rates: dict[str, list[float]] = defaultdict(list)
        for name, work in [*systems.items()] * ROUNDS:
            with new_store(kind, counted=False) as (url, _):
                rates[name].append(RUNS / work(url))
            _check(RUNS)
        print(
            f"| {kind} | {' | '.join(f'{statistics.median(one):,.0f}' for one in rates.values())} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
