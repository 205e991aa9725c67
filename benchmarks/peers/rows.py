"""The rows of the table, and the measurements that one round of them takes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from benchmarks.peers.peer import Peer
from benchmarks.throughput.timing import AT_A_TIME, CALLERS, EFFECTS

OURS, BEFORE, LIMIT = "effectlog", "effectlog before", "the limit"


@dataclass(frozen=True, slots=True)
class Row:
    """One kind of work."""

    name: str
    title: str
    """With a place for its size."""
    size: Literal["runs", "effects", "samples", "calls"]
    unit: Literal["effects/s", "ms"]
    limit: str | None
    """The row whose bare loop is its limit."""


_ROWS = (
    Row(
        "side_by_side",
        f"{{:,}} runs of {EFFECTS} effects, {AT_A_TIME} at a time",
        "runs",
        "effects/s",
        "side_by_side",
    ),
    Row(
        "one_by_one",
        f"{{:,}} runs enqueued one by one by {CALLERS} callers",
        "runs",
        "effects/s",
        "side_by_side",
    ),
    Row(
        "side_by_side_def", "{:,} runs side by side, declared with `def`", "runs", "effects/s", "side_by_side"
    ),
    Row("sequence", "{:,} effects in sequence", "effects", "effects/s", "sequence"),
    Row("latency", "enqueue → result in one process, p50", "samples", "ms", "latency"),
    Row("latency_across", "enqueue → result across processes, p50", "samples", "ms", "latency"),
    Row("replay", "replay of {:,} effects", "effects", "ms", None),
    Row("sender", "call of a sender with a new key, p50", "calls", "ms", None),
    Row("plain_new", "plain call with a new key, p50", "calls", "ms", None),
    Row("plain_repeat", "plain call with the key of an ended run, p50", "calls", "ms", None),
)
ROWS = {row.name: row for row in _ROWS}


@dataclass(frozen=True, slots=True)
class Sizes:
    runs: int
    effects: int
    samples: int
    calls: int = 300

    def of(self, row: Row, peer: Peer | None = None) -> int:
        size: int = getattr(self, row.size)
        return max(1, size // peer.runs_divisor) if peer and row.size == "runs" else size


@dataclass(frozen=True, slots=True)
class Turn:
    """One measurement, in a fresh process and on a new store."""

    store: str
    row: str
    system: str
    size: int

    @property
    def key(self) -> tuple[str, str, str]:
        return self.store, self.row, self.system

    def __str__(self) -> str:
        return ", ".join(self.key)


def one_round(
    stores: Sequence[str], rows: Sequence[Row], peers: Sequence[Peer], sizes: Sizes, *, before: bool
) -> list[Turn]:
    """Row by row, so that what is compared is close in time. A limit that rows share is measured once."""
    turns = []
    for store in stores:
        for row in rows:
            if row.limit:
                turns.append(Turn(store, row.limit, LIMIT, sizes.of(row)))
            if before:
                turns.append(Turn(store, row.name, BEFORE, sizes.of(row)))
            taking_part = [peer for peer in peers if peer.uses(store) and row.name in peer.rows]
            turns += [Turn(store, row.name, peer.name, sizes.of(row, peer)) for peer in taking_part]
    return list(dict.fromkeys(turns))
