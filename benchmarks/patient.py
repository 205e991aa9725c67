"""What ``retry="patient"`` does in a long outage, and what that costs.

    python -m benchmarks.patient [--parts comparison cost query] [--runs 1000] [--step 1800]

The clock is moved, so hours take seconds. DBOS is no dependency: without it, its columns are left out.
For the cost, the default step skips five of six retries. With ``--step 30`` they come about as in real time,
and 100 runs take several minutes.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import socket
import sqlite3
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import asynccontextmanager, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module, metadata, util
from pathlib import Path
from statistics import median, median_low
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock
from uuid import uuid4

import asyncpg
import requests

from benchmarks.failure_window.server import server
from benchmarks.filled import NUMBERS
from benchmarks.throughput.place import Place
from effectlog import Destination, EffectLog, Retry, durable_task, effect, operation_id
from effectlog.clients.failures import NOT_SENT, http_status
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

MINUTE, HOUR, DAY = 60, 3600, 86_400
LENGTHS = {"10 min": 10 * MINUTE, "2 h": 2 * HOUR, "20 h": 20 * HOUR}
OUTAGES = {
    **{
        f"{fault}, {name}": (fault, LENGTHS[name])
        for fault in ("refused", "429", "declared 429", "503", "timeouts")
        for name in LENGTHS
    },
    "a bug after sending": ("bug", 2 * DAY),
}
SPREAD = (0.9, 0.95, 1.0, 1.05, 1.1)
"""The minutes depend on where an outage ends between two retries, so each is run at these lengths."""
EFFECTS: dict[str, dict[str, Any]] = {
    "key": {"destination": Destination("provider", retention=DAY)},
    "resend": {"in_doubt": "resend"},
}
DBOS_STEPS = {
    "300 quick": {"max_attempts": 300, "interval_seconds": 1, "max_interval_seconds": 5 * MINUTE},
    "12 spaced": {"max_attempts": 12, "interval_seconds": 45, "max_interval_seconds": DAY},
}
"""Both double their pauses, and last about a day. The quick one has the pauses of a patient task."""
POLICIES = {"patient": Retry.patient(), "Retry(max_attempts=300)": Retry(max_attempts=300)}


@dataclass
class Provider:
    """Counts what it applies. Only a refused connection uses a socket; the other errors are raised here."""

    clock: MovableClock
    fault: str
    up_at: float
    applied: set[str] = field(default_factory=set)
    minutes: float = 0.0
    """From the outage's end to the first request that has succeeded."""

    def send(self, key: str | None = None) -> None:
        fault = self.fault if self.clock.wall() < self.up_at else None
        if fault == "refused":
            with socket.socket() as closed, requests.Session() as session:
                closed.bind(("127.0.0.1", 0))  # It never listens.
                session.trust_env = False  # A proxy would accept the connection.
                session.post(f"http://127.0.0.1:{closed.getsockname()[1]}/receipts", timeout=10)
        if fault in ("429", "declared 429", "503"):
            (response := requests.Response()).status_code = int(fault[-3:])
            response.raise_for_status()
        self.applied.add(key or uuid4().hex)
        if fault == "timeouts":
            raise requests.ReadTimeout
        if fault == "bug":
            raise KeyError("id")
        self.minutes = (self.clock.wall() - self.up_at) / MINUTE


class End(NamedTuple):
    state: str
    minutes: float
    applied: int


@asynccontextmanager
async def outage(
    fault: str, lengths: Sequence[float], kind: str, retry: Retry, step: float
) -> AsyncIterator[tuple[Path, list[End]]]:
    """Take one run through each outage, and yield the closed store with the runs' ends.

    Whenever the worker is idle, the clock jumps to the next retry, but by at least ``step`` seconds.
    """
    clock = MovableClock()
    providers = [Provider(clock, fault, clock.wall() + length) for length in lengths]
    not_applied = (NOT_SENT, http_status(429)) if fault == "declared 429" else (NOT_SENT,)

    @effect(key="receipt", not_applied=not_applied, **EFFECTS[kind])
    def send(number: int) -> None:
        providers[number].send(operation_id() if kind == "key" else None)

    @durable_task(name=f"receipt-{uuid4().hex[:8]}", retry=retry)
    def receipt(number: int) -> None:
        send(number)

    with TemporaryDirectory() as folder:
        path = Path(folder, "runs.db")
        async with EffectLog(SqliteStore(path, clock=clock), check_store=False) as log:
            runs = await log.enqueue_many(receipt, [(number,) for number in range(len(lengths))])
            async with log.worker(tasks=[receipt]):
                await _pass_time(path, clock, step, poll=0.002 if len(runs) < 100 else 0.05)
            states = [(await run.record()).state.value for run in runs]
        yield path, [End(s, p.minutes, len(p.applied)) for s, p in zip(states, providers, strict=True)]


async def _pass_time(path: Path, clock: MovableClock, step: float, poll: float) -> None:
    next_due = """SELECT min(CASE state WHEN 'running' THEN 0 ELSE due_at END) FROM effectlog_runs
    WHERE state IN ('pending', 'waiting', 'running')"""
    with closing(sqlite3.connect(path)) as file:
        while (due := file.execute(next_due).fetchall()[0][0]) is not None:
            if due > clock.wall():
                clock.advance(max(due - clock.wall(), step))
            await asyncio.sleep(poll)


async def with_effectlog(kind: str, fault: str, lengths: Sequence[float]) -> list[End]:
    # The step covers the short wait before a resend, during which the worker isn't idle.
    async with outage(fault, lengths, kind, Retry.patient(), step=5) as (_, ends):
        return ends


def with_dbos(setting: str, fault: str, lengths: Sequence[float]) -> list[End]:
    """Run the real DBOS. Only its sleep between a step's retries is replaced."""
    dbos, clock, ends = import_module("dbos"), MovableClock(), []

    @dbos.DBOS.step(retries_allowed=True, backoff_rate=2, **DBOS_STEPS[setting])
    def send() -> None:
        provider.send()

    @dbos.DBOS.workflow()
    def receipt() -> None:
        send()

    with (
        TemporaryDirectory() as folder,
        mock.patch("dbos._outcome.time", SimpleNamespace(sleep=clock.advance)),
    ):
        dbos.DBOS(
            config={
                "name": "peer",
                "system_database_url": f"sqlite:///{folder}/runs.db",
                "log_level": "CRITICAL",
            }
        )
        dbos.DBOS.launch()
        try:
            for length in lengths:
                provider, state = Provider(clock, fault, clock.wall() + length), "succeeded"
                try:
                    receipt()
                except dbos.error.DBOSMaxStepRetriesExceeded:
                    state = "failed"
                ends.append(End(state, provider.minutes, len(provider.applied)))
        finally:
            dbos.DBOS.destroy(destroy_registry=True)
    return ends


def cell(ends: Sequence[End]) -> str:
    """Return the median minutes, or how runs ended without success, and the median times applied."""
    unfinished = "/".join(sorted({end.state for end in ends} - {"succeeded"}))
    minutes = f"{median(end.minutes for end in ends):.0f}"
    return f"{unfinished or minutes} ({median_low(end.applied for end in ends)})"


def comparison(outages: Sequence[str] = tuple(OUTAGES), spread: Sequence[float] = SPREAD) -> None:
    peers = list(DBOS_STEPS) if util.find_spec("dbos") else []
    print("Minutes from the outage's end to success (times applied), as medians over lengths within 10 %.")
    if peers:
        print(f"dbos {metadata.version('dbos')} sends no key here. With a key, it makes no copies either.")
    else:
        print("dbos is missing, so its columns are left out: pip install dbos")
    _head("outage", *(f"patient, {kind}" for kind in EFFECTS), *(f"dbos, {name}" for name in peers))
    for name in outages:
        fault, length = OUTAGES[name]
        lengths = [length * factor for factor in spread]
        with _logged():
            ends = [asyncio.run(with_effectlog(kind, fault, lengths)) for kind in EFFECTS]
            ends += [with_dbos(setting, fault, lengths) for setting in peers]
        _row(name, *map(cell, ends))


class Cost(NamedTuple):
    attempts: int
    stored: int
    logged: int
    cpu: float


@contextmanager
def _logged() -> Iterator[list[int]]:
    """Collect the size in bytes of each record that ``logging.basicConfig()`` would print."""
    sizes: list[int] = []
    handler = logging.StreamHandler(SimpleNamespace(write=lambda text: sizes.append(len(text.encode()))))
    handler.setFormatter(logging.Formatter(logging.BASIC_FORMAT))
    with mock.patch.object(logging.root, "handlers", [handler]):
        yield sizes


def cost_of(policy: str, runs: int, length: float, step: float) -> Cost:
    """Return what these runs cost, from the enqueue to their success, when connections are refused."""

    async def measure() -> tuple[int, int]:
        async with outage("refused", [length] * runs, "resend", POLICIES[policy], step) as (path, ends):
            assert {(end.state, end.applied) for end in ends} == {("succeeded", 1)}
            with closing(sqlite3.connect(path)) as file:
                ((attempts,),) = file.execute("SELECT count(*) FROM effectlog_attempts")
            return attempts, sum(part.stat().st_size for part in path.parent.iterdir())

    began = time.process_time()
    with _logged() as sizes:
        attempts, stored = asyncio.run(measure())
    return Cost(attempts, stored, sum(sizes), time.process_time() - began)


def cost(runs: int, step: float) -> None:
    with ProcessPoolExecutor(len(POLICIES)) as pool:  # Side by side, both meet the same load.
        costs = list(pool.map(partial(cost_of, runs=runs, length=10 * HOUR, step=step), POLICIES))
    _head(f"{runs:,} runs, 10 h in steps of {step:g} s", "attempts", "store, MB", "log, MB", "CPU, s")
    for name, (attempts, stored, logged, cpu) in zip(POLICIES, costs, strict=True):
        _row(name, f"{attempts:,}", f"{stored / 1e6:.1f}", f"{logged / 1e6:.1f}", f"{cpu:.0f}")
    _row("ratio", *(f"{patient / plain:.2f}" for patient, plain in zip(*costs, strict=True)))


# The runs are an hour old. A failing one has ten attempts, five minutes apart.
FILL = """
INSERT INTO {schema}runs (id, task, state, created_at, due_at, attempt, errors, error_type, error_message,
                          error_traceback, args)
SELECT 'run-' || n, 'task' || (n % {tasks}), 'pending', {now} - 3600 + n / 1e4, {now}, {errors}, {errors},
       {error}, '[]' FROM {runs};
INSERT INTO {schema}attempts (run_id, number, owner, worker, started_at, ended_at, outcome, error_type,
                              error_message)
SELECT id, n, 'owner', 'worker', created_at + 300 * n, created_at + 300 * n, 'error',
       error_type, error_message
FROM {schema}runs, {ten} WHERE n <= errors;
ANALYZE"""
ERROR = f"'requests.ConnectionError', '{'m' * 250}', '{'t' * 1000}'"
BACKLOGS = {"healthy": (0, 1), "failing": (10, 1), "failing, in 20 tasks": (10, 20)}
"""The failed attempts of each run, and the number of tasks."""


async def query_of(place: Place, backlog: str, runs: int) -> tuple[int, float, float]:
    """Return how many runs are reported, and the median ms of ``count_failing`` and of ``backlog``."""
    url, (errors, tasks) = await place.url(), BACKLOGS[backlog]
    numbers = NUMBERS["postgresql" if place.server else "sqlite"]
    fill = FILL.format(
        schema="effectlog." if place.server else "effectlog_",
        runs=numbers.format(runs=runs),
        ten=numbers.format(runs=10),
        error=ERROR if errors else "NULL, NULL, NULL",
        errors=errors,
        tasks=tasks,
        now=time.time(),
    )
    async with EffectLog(url):
        pass
    if place.server:
        connection = await asyncpg.connect(url)
        await connection.execute(fill)
        await connection.execute("VACUUM")
        await connection.close()
    else:
        with closing(sqlite3.connect(url)) as file:
            file.executescript(fill.replace("'[]'", "x'5b5d'"))
    async with EffectLog(url) as log:
        engine = log.run_service.engine

        async def milliseconds(read: Callable[[], Any]) -> float:
            began = time.perf_counter()
            await engine.read(read())
            return 1000 * (time.perf_counter() - began)

        found = sum(failing.runs for failing in (await engine.read(engine.reads.count_failing())).values())
        ours = median([await milliseconds(engine.reads.count_failing) for _ in range(15)])
        yardstick = median([await milliseconds(engine.reads.backlog) for _ in range(15)])
    await place.drop(url)
    return found, ours, yardstick


def query(runs: int, both: bool) -> None:
    _head("store", f"{runs:,} pending runs", "reported", "count_failing, ms", "backlog, ms")
    with server("postgres" if both else "sqlite") as url:
        for address in (None, url) if both else (None,):
            for backlog in BACKLOGS:
                with TemporaryDirectory() as folder:
                    place = Place(Path(folder), address)
                    found, *times = asyncio.run(query_of(place, backlog, runs))
                _row(place.name, backlog, f"{found:,}", *(f"{each:.0f}" for each in times))


def _head(*names: str) -> None:
    print()
    _row(*names)
    print("|---" * len(names) + "|")


def _row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def main(arguments: list[str] | None = None) -> int:
    """Compare retry policies in long outages, and measure what failing runs cost."""
    parts = ("comparison", "cost", "query")
    parser = argparse.ArgumentParser(prog="python -m benchmarks.patient", description=main.__doc__)
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--runs", type=int, default=1000, help="the runs whose cost is measured")
    parser.add_argument("--step", type=float, default=1800, help="the clock's step for the cost, in seconds")
    parser.add_argument("--pending", type=int, default=100_000, help="the runs in the queried store")
    parser.add_argument("--store", choices=("sqlite", "both"), default="both", help="for the query")
    options = parser.parse_args(arguments)
    if "comparison" in options.parts:
        comparison()
    if "cost" in options.parts:
        cost(options.runs, options.step)
    if "query" in options.parts:
        query(options.pending, options.store == "both")
    return 0


if __name__ == "__main__":
    sys.exit(main())
