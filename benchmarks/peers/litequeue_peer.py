"""litequeue: a queue in one table, without workers."""

from __future__ import annotations

from importlib import import_module

from benchmarks.peers.peer import Peer, queue_rows
from benchmarks.throughput.figures import Rate
from benchmarks.throughput.timing import (
    Stopwatch,
)


def _trivial(number: int) -> int:
    return number


def measure(store: str, runs: int, calls: int, _at_a_time: int) -> Rate:
    """It offers nothing to do side by side, so one loop does it all."""
    queue = import_module("litequeue").LiteQueue(store)
    watch = Stopwatch()
    put = [queue.put(str(calls)).message_id for _ in range(runs)]
    while (message := queue.pop()) is not None:
        for number in range(int(message.data)):
            _trivial(number)
        queue.done(message.message_id, claim_id=message.claim_id)
    # It keeps no results. All that can be fetched is whether a message is done.
    ended = [queue.get(message_id).done_time for message_id in put]
    rate = watch.rate(runs * calls)
    queue.close()
    assert all(ended)
    return rate


PEER = Peer(
    packages=("litequeue",),
    stores=("sqlite",),
    rows=queue_rows(measure),
    journals=False,
    started="no, only that its job was taken",
    fsync="no",
    after_crash="its job stays taken until your code retries it",
)
