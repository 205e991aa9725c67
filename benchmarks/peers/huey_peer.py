"""Huey: a task queue."""

from __future__ import annotations

from importlib import import_module

from benchmarks.peers.peer import POLL, Peer, queue_rows
from benchmarks.throughput.figures import Rate
from benchmarks.throughput.timing import (
    EFFECTS,
    Stopwatch,
    p50_sync,
)


def _trivial(number: int) -> int:
    return number


def _job(calls: int) -> int:
    for number in range(calls):
        _trivial(number)
    return calls


def measure(store: str, runs: int, calls: int, at_a_time: int) -> Rate:
    queue = import_module("huey").SqliteHuey("peer", filename=store, fsync=True)
    task = queue.task()(_job)
    consumer = queue.create_consumer(workers=at_a_time, periodic=False, initial_delay=0.001, max_delay=0.01)
    watch = Stopwatch()
    results = [task(calls) for _ in range(runs)]
    consumer.start()
    # Kept, because to take a result away is one more commit.
    fetched = [result.get(blocking=True, max_delay=0.01, preserve=True) for result in results]
    rate = watch.rate(runs * calls)
    consumer.stop(graceful=True)
    assert fetched == [calls] * runs
    return rate


def _latency(store: str, samples: int) -> Rate:
    queue = import_module("huey").SqliteHuey("peer", filename=store, fsync=True)
    task = queue.task()(_job)
    consumer = queue.create_consumer(workers=1, periodic=False, initial_delay=POLL, max_delay=POLL)
    consumer.start()
    rate = p50_sync(lambda: task(EFFECTS).get(blocking=True, max_delay=POLL, preserve=True), samples)
    consumer.stop(graceful=True)
    return rate


PEER = Peer(
    packages=("huey",),
    stores=("sqlite",),
    rows={**queue_rows(measure), "latency": _latency},
    set_up="for latency, worker and caller poll every millisecond",
    journals=False,
    started="no, its job leaves the queue",
    fsync="yes, as asked for",
    after_crash="its job is lost",
)
