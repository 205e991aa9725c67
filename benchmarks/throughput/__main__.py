"""``python -m benchmarks.throughput``: every figure beside the store's own limit, as a Markdown table or
JSON."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks.failure_window.server import server
from benchmarks.throughput import calls, embedded, limited, processes, results
from benchmarks.throughput.figures import Figure, machine, table
from benchmarks.throughput.place import Place


def main(arguments: list[str] | None = None) -> int:
    """Measure, and print a table with ratios and the machine."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.throughput", description=main.__doc__)
    parser.add_argument("--repetitions", type=int, default=5, metavar="N")
    parser.add_argument("--quick", action="store_true", help="a tenth of the work, to see that it runs")
    parser.add_argument(
        "--only", nargs="+", choices=sorted(_MEASURES), metavar="FIGURE", help=", ".join(_MEASURES)
    )
    parser.add_argument("--json", action="store_true", help="print JSON instead of the table")
    parser.add_argument("--folder", type=Path, help="where the stores go; by default a temporary folder")
    parser.add_argument(
        "--store",
        choices=("sqlite", "both"),
        default="sqlite",
        help="both: on PostgreSQL, too, what depends on it",
    )
    options = parser.parse_args(arguments)
    where = machine()
    with (
        tempfile.TemporaryDirectory(prefix="effectlog-bench-", dir=options.folder) as folder,
        server("postgres" if options.store == "both" else "sqlite") as url,
    ):
        size = _Size(Path(folder), options.repetitions, 10 if options.quick else 1, url)
        figures = list(_measured(size, options.only or list(_MEASURES), quiet=options.json))
    if options.json:
        print(json.dumps({"machine": where, "figures": [asdict(figure) for figure in figures]}, indent=1))
    else:
        print("\n".join([*table(figures), "", ", ".join(f"{key} {value}" for key, value in where.items())]))
    return 0


class _Size:
    def __init__(self, folder: Path, repetitions: int, divisor: int, server: str | None) -> None:
        self.folder = folder
        self.repetitions = repetitions
        self.divisor = divisor
        self.sqlite = Place(folder)
        self.places = [self.sqlite, *([Place(folder, server)] if server else [])]

    def of(self, count: int) -> int:
        return count // self.divisor

    def on_each(self, measure: Callable[..., Coroutine[Any, Any, list[Figure]]], *sizes: int) -> list[Figure]:
        return [figure for place in self.places for figure in asyncio.run(measure(place, *sizes))]


_MEASURES: dict[str, Callable[[_Size], list[Figure]]] = {
    "concurrent": lambda s: [asyncio.run(embedded.measure_side_by_side(s.sqlite, s.repetitions, s.of(2000)))],
    "threads": lambda s: [asyncio.run(embedded.measure_threads(s.sqlite, s.repetitions, s.of(1000)))],
    "sequence": lambda s: s.on_each(embedded.measure_sequence, s.repetitions, s.of(1000)),
    "replay": lambda s: [asyncio.run(embedded.measure_replay(s.sqlite, s.repetitions, s.of(1000)))],
    "calls": lambda _: [calls.measure_calls()],
    "outside": lambda s: [embedded.measure_outside(s.repetitions)],
    "import": lambda s: processes.measure_import(3 * s.repetitions),
    "takeover": lambda s: [processes.measure_takeover(s.folder, s.repetitions)],
    "results": lambda s: s.on_each(results.measure_ended, s.of(2000)),
    "latency": lambda s: s.on_each(results.measure_latency, s.of(200)),
    "waiting": lambda s: s.on_each(results.measure_waiting, s.of(5000)),
    "workers": lambda s: s.on_each(processes.measure_workers, s.of(2000)),
    "limited": lambda s: s.on_each(limited.measure_limited, s.repetitions, s.of(1000)),
    "idle": lambda s: processes.measure_idle_worker(s.folder, s.of(200), s.of(100) / 10),
}


def _measured(size: _Size, names: list[str], *, quiet: bool) -> Iterator[Figure]:
    for name in names:
        if not quiet:
            print(f"measuring {name} …", file=sys.stderr)
        yield from _MEASURES[name](size)


if __name__ == "__main__":
    sys.exit(main())
