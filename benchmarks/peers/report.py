"""Tables and chart of what was measured."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from importlib.metadata import version
from statistics import median

from benchmarks.peers.chart import Line, svg
from benchmarks.peers.peer import REMOTE, Peer
from benchmarks.peers.plain_calls import PLAIN_EFFECTS
from benchmarks.peers.rows import BEFORE, LIMIT, OURS, ROWS, Row, Sizes
from benchmarks.throughput.figures import Rate
from benchmarks.throughput.floor import BESIDE_EFFECTS, GROUP
from benchmarks.throughput.timing import EFFECTS

STORES = {"sqlite": "SQLite", "postgres": "PostgreSQL", REMOTE: "PostgreSQL, with the delay"}
_DRAWN = (ROWS["side_by_side"], ROWS["sequence"])
_PLAIN = (ROWS["sender"], ROWS["plain_new"], ROWS["plain_repeat"])
_LEGEND = f"""\
Figures are medians of the rounds, with their ranges. Shares and ratios compare speeds within each round, so
more is better for effectlog in every row. Many runs are timed from the first enqueue until every result is
fetched, a sequence inside its task, and a replay from an attempt's failure until the next attempt has caught
up. A latency is that of a run of {EFFECTS} effects with an idle worker. CPU time excludes servers.
A plain call is that of a function with a key and {PLAIN_EFFECTS} effects. A sender has both decorators on one function,
or for a peer one step. Thread switches include each wait for the disk or the server.

The limit is a bare loop on one blocking connection. It commits two records an effect in groups of {GROUP}; in
sequence, each by itself; for a latency, {BESIDE_EFFECTS + 2 * EFFECTS} single records (enqueue, claim, effects, end).
"""


@dataclass(frozen=True, slots=True)
class Report:
    stores: Sequence[str]
    rows: Sequence[Row]
    peers: Sequence[Peer]
    sizes: Sizes
    rates: dict[tuple[str, str, str], list[Rate]] = field(default_factory=dict)
    """By store, row and system: one for each round."""

    def tables(self) -> Iterator[str]:
        """Everything in Markdown."""
        for store in self.stores:
            yield from _table([self.compared(store, row) for row in self.rows])
            singly, at_once = (self._of(store, ROWS[row], OURS) for row in ("one_by_one", "side_by_side"))
            if share := _ratio(singly, at_once, ".0%"):
                yield f"Enqueued one by one, effectlog keeps {share} of its speed.\n"
            for system in (BEFORE, OURS):
                if times := self.cost_of_def(store, system):
                    yield f"In {system}, a `def` effect takes {times} times the CPU time of an async one.\n"
        for store in self.stores:
            names = {BEFORE: BEFORE} | {peer.name: f"{peer.name} {version(peer.name)}" for peer in self.peers}
            yield from _table([self._every_row(store, system, name) for system, name in names.items()])
            yield from _table([self._hops(store, row, *system) for row in _PLAIN for system in names.items()])
        yield _LEGEND
        for peer in self.peers:
            runs = self.sizes.of(ROWS["side_by_side"], peer)
            fewer = f"only {runs:,} of the {self.sizes.runs:,} runs" if runs < self.sizes.runs else ""
            if notes := "; ".join(filter(None, (fewer, peer.set_up))):
                yield f"- {peer.name}: {notes}."
        yield ""

    def compared(self, store: str, row: Row) -> dict[str, str]:
        """One row's cells, by their heads: effectlog beside the limit and the best peer."""
        ours, before = self._of(store, row, OURS), self._of(store, row, BEFORE)
        limit = self._of(store, ROWS[row.limit], LIMIT) if row.limit else []
        rivals = [peer.name for peer in self.peers if peer.journals and peer.name != OURS]
        name = max(rivals, key=lambda rival: self._speed(store, row, rival) or 0, default="")
        best = self._of(store, row, name)
        return {
            STORES[store]: f"{self._title(row)}, {row.unit}",
            OURS: _figure(row, ours),
            "before": _figure(row, before),
            "times as fast as before": _ratio(ours, before, ".2f"),
            LIMIT: _figure(row, limit),
            "share of the limit": _ratio(ours, limit, ".1%"),
            "best peer that records calls": f"{name} {_figure(row, best)}" if best else "",
            "times as fast as that peer": _ratio(ours, best, ".2f"),
        }

    def cost_of_def(self, store: str, system: str) -> str:
        """A ``def`` effect's CPU time side by side, as a multiple of an async one's, round by round."""
        pairs = zip(
            *(self._of(store, ROWS[row], system) for row in ("side_by_side_def", "side_by_side")),
            strict=False,
        )
        return _spread([threaded.cpu_us / awaited.cpu_us for threaded, awaited in pairs], ".2f")

    def drawn(self) -> str:
        """The speeds side by side and in sequence, as a chart."""
        rows = [row for row in _DRAWN if row in self.rows]
        groups: dict[str, list[Line]] = {}
        for store in self.stores:
            for peer in self.peers:
                if any(speeds := [self._speed(store, row, peer.name) for row in rows]):
                    groups.setdefault(STORES[store], []).append(Line(peer.name, _kind(peer), speeds))
        notes = ["Dashed: a plain queue, which records no calls. Each group has its own scale."]
        for peer in self.peers:
            if peer.fsync == "no":
                notes.append(f"{peer.name} does not wait for the disk.")
            if peer.missing_server:
                notes.append(f"{peer.name} has a server and store of its own.")
            if peer.runs_divisor > 1:
                notes.append(f"{peer.name} got 1/{peer.runs_divisor} of the runs.")
        note = textwrap.fill(" ".join(notes), 120, break_on_hyphens=False)
        return svg("Effects per second", [self._title(row) for row in rows], groups, note)

    def _every_row(self, store: str, system: str, name: str) -> dict[str, str]:
        cells = {
            f"{row.name.replace('_', ' ')}, {row.unit}": _figure(row, self._of(store, row, system))
            for row in self.rows
        }
        for row in (*_DRAWN, ROWS["side_by_side_def"]):
            cpu = [rate.cpu_us for rate in self._of(store, row, system)]
            cells[f"CPU µs an effect, {row.name.replace('_', ' ')}"] = f"{median(cpu):,.0f}" if cpu else ""
        return {STORES[store]: name, **cells}

    def _hops(self, store: str, row: Row, system: str, name: str) -> dict[str, str]:
        cells = {STORES[store]: f"{row.name.replace('_', ' ')}: {name}"}
        for head, figure in (("CPU µs", "cpu_us"), ("thread switches", "switches"), ("round trips", "trips")):
            found = [
                one for rate in self._of(store, row, system) if (one := getattr(rate, figure)) is not None
            ]
            cells[head] = f"{median(found):,.{0 if figure == 'cpu_us' else 1}f}" if found else ""
        return cells

    def _title(self, row: Row) -> str:
        return row.title.format(self.sizes.of(row))

    def _of(self, store: str, row: Row, system: str) -> list[Rate]:
        return self.rates.get((store, row.name, system), [])

    def _speed(self, store: str, row: Row, system: str) -> float | None:
        rates = self._of(store, row, system)
        return median(rate.per_second for rate in rates) if rates else None


def promises(peers: Sequence[Peer]) -> Iterator[str]:
    """What is to be read beside every speed."""
    yield "| | *started* durable before the call? | fsync? | after a crash in the call |"
    yield "|---|---|---|---|"
    for peer in peers:
        yield f"| {peer.name} | {peer.started} | {peer.fsync} | {peer.after_crash} |"


def _table(lines: Sequence[dict[str, str]]) -> Iterator[str]:
    """Leaves out lines and columns without a figure."""
    lines = [line for line in lines if any(list(line.values())[1:])]
    if not lines:
        return
    heads = [head for head in lines[0] if any(line[head] for line in lines)]
    yield f"| {' | '.join(heads)} |"
    yield "|---" * len(heads) + "|"
    for line in lines:
        yield f"| {' | '.join(line[head] or '-' for head in heads)} |"
    yield ""


def _figure(row: Row, rates: Sequence[Rate]) -> str:
    if row.unit == "ms":
        return _spread([rate.ms for rate in rates], ",.2f" if row in _PLAIN else ",.1f")
    return _spread([rate.per_second for rate in rates], ",.0f")


def _ratio(ours: Sequence[Rate], theirs: Sequence[Rate], form: str) -> str:
    return _spread([a.per_second / b.per_second for a, b in zip(ours, theirs, strict=False)], form)


def _spread(values: Sequence[float], form: str) -> str:
    if len(values) > 1:
        return f"{median(values):{form}} ({min(values):{form}} to {max(values):{form}})"
    return f"{values[0]:{form}}" if values else ""


def _kind(peer: Peer) -> str:
    return "ours" if peer.name == OURS else "peer" if peer.journals else "queue"
