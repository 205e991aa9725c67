"""effectlog in the shape of a peer, and the store's own limit."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from benchmarks.peers.peer import Peer
from benchmarks.throughput import embedded, floor, results

if TYPE_CHECKING:
    from benchmarks.peers.peer import Measure
    from benchmarks.throughput.figures import Rate


async def _replay(store: str, effects: int) -> Rate:
    return (await embedded.replayed(store, effects)).replay()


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
        "one_by_one": embedded.one_by_one,
        "sequence": embedded.in_sequence,
        "latency": results.latency,
        "latency_across": partial(results.latency, across=True),
        "replay": _replay,
    },
    set_up="its defaults, on asyncio's own loop",
    journals=True,
    started="yes",
    fsync="yes",
    after_crash="it is in doubt: your policy decides",
)
