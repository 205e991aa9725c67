"""DBOS Transact: durable functions. Workflows are started, not queued, which saves a write and polling."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from typing import Any

from benchmarks.peers.peer import Peer
from benchmarks.peers.plain_calls import plain_rows
from benchmarks.throughput.figures import Rate
from benchmarks.throughput.timing import (
    CALLERS,
    EFFECTS,
    LongRun,
    Stopwatch,
    p50_sync,
)

_THREADS = 4
"""Steps that do nothing only compete for the interpreter. A few threads did up to half more than 100."""


def database_url(store: str) -> str:
    """Return the store's address as DBOS takes it. An SQLite file is put into WAL mode."""
    if "://" in store:
        return store
    # It sets no journal mode itself. The file keeps this one, and ``synchronous`` stays FULL.
    with contextlib.closing(sqlite3.connect(store)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
    return f"sqlite:///{store}"


@contextlib.contextmanager
def _launched(
    store: str, numbers: Callable[[], Iterable[int]] = lambda: range(EFFECTS), *, plain: bool = False
) -> Iterator[Callable[[], Any]]:
    """Yields a function that starts a workflow with one step for each number, or with ``plain`` calls it."""
    durable = import_module("dbos").DBOS
    # Its pool keeps the 20 connections that it comes with: 50 and 100 were no faster.
    durable(
        config={
            "name": "peer",
            "system_database_url": database_url(store),
            "log_level": "ERROR",
            "max_executor_threads": _THREADS,
        }
    )
    step = durable.step()(_trivial)

    def steps() -> int:
        return len([step(number) for number in numbers()])

    flow = durable.workflow()(steps)
    durable.launch()
    try:
        yield flow if plain else lambda: durable.start_workflow(flow)
    finally:
        durable.destroy(destroy_registry=True)


def _trivial(number: int) -> int:
    return number


def _side_by_side(store: str, runs: int, callers: int = 1) -> Rate:
    with _launched(store) as start, ThreadPoolExecutor(callers) as pool:
        watch = Stopwatch()
        handles = list(pool.map(lambda _: start(), range(runs)))
        results = [handle.get_result() for handle in handles]
        rate = watch.rate(runs * EFFECTS)
    assert results == [EFFECTS] * runs
    return rate


def _in_sequence(store: str, effects: int) -> Rate:
    timed = LongRun(effects)
    with _launched(store, timed.attempt) as start:
        start().get_result()
    return timed.last_attempt()


def _latency(store: str, samples: int) -> Rate:
    with _launched(store) as start:
        return p50_sync(lambda: start().get_result(), samples)


@contextlib.contextmanager
def _plain(store: str, effects: int) -> Iterator[Callable[[str], int]]:
    with_id = import_module("dbos").SetWorkflowID
    with _launched(store, lambda: range(effects), plain=True) as flow:

        def call(key: str) -> int:
            with with_id(key):
                return flow()

        yield call


PEER = Peer(
    packages=("dbos",),
    stores=("sqlite", "postgres"),
    rows={
        "side_by_side": _side_by_side,
        "side_by_side_def": _side_by_side,
        "one_by_one": partial(_side_by_side, callers=CALLERS),
        "sequence": _in_sequence,
        "latency": _latency,
        **plain_rows(_plain),
    },
    set_up="workflows are started directly, without a queue; four threads; SQLite in WAL mode",
    runs_divisor=4,
    journals=True,
    started="no, it is recorded at its end",
    fsync="yes",
    after_crash="it is repeated when its workflow is recovered",
)
