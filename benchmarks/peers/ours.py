"""effectlog in the shape of a peer, and the store's own limit."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import cache, partial

from benchmarks.peers.peer import Measure, Peer
from benchmarks.peers.plain_calls import plain_rows
from benchmarks.throughput import embedded, floor, results
from benchmarks.throughput.figures import Rate
from benchmarks.throughput.work import few_sync, trivial_sync
from effectlog import EffectLog, durable_task, effect


async def _replay(store: str, effects: int) -> Rate:
    return (await embedded.replayed(store, effects)).replay()


@cache
def _plain_task(effects: int) -> Callable[[str], int]:
    """Declared late, so that a checkout without ``key=`` can run the other rows."""

    def sender(key: str) -> int:  # noqa: ARG001
        return 1

    def plain(key: str) -> int:  # noqa: ARG001
        return len([trivial_sync(number) for number in range(effects)])

    if effects == 1:
        return durable_task(name="sender", key="{key}")(effect(key="send")(sender))
    return durable_task(name="plain", key="{key}")(plain)


@contextlib.contextmanager
def _plain(store: str, effects: int) -> Iterator[Callable[[str], int]]:
    with EffectLog(store):
        yield _plain_task(effects)


LIMITS: dict[str, Measure] = {
    "side_by_side": floor.side_by_side,
    "sequence": floor.in_sequence,
    "latency": floor.latency,
}
PEER = Peer(
    packages=("effectlog",),
    stores=("sqlite", "postgres"),
    rows={
        "side_by_side": embedded.side_by_side,
        "side_by_side_def": partial(embedded.side_by_side, task=few_sync),
        "one_by_one": embedded.one_by_one,
        "sequence": embedded.in_sequence,
        "latency": results.latency,
        "latency_across": partial(results.latency, across=True),
        "replay": _replay,
        **plain_rows(_plain),
    },
    set_up="its defaults, on asyncio's own loop",
    journals=True,
    started="yes",
    fsync="yes",
    after_crash="it is in doubt: your policy decides",
)
