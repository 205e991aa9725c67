"""``python -m benchmarks.census``: takes samples of each system in turns, and prints Markdown tables."""

import argparse
import asyncio
import contextlib
import io
import math
import os
import select
import statistics
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from importlib import metadata, util
from pathlib import Path

from benchmarks.census.rows import KB, MB, ROWS, Row
from benchmarks.failure_window.server import at_hand, server
from benchmarks.throughput.figures import machine
from benchmarks.throughput.place import Place

_ROOT = Path(__file__).resolve().parents[2]
_OURS, _DBOS = "benchmarks.census.ours", "benchmarks.census.dbos_peer"
_SECONDS_A_SAMPLE = 0.5
"""A large case gets fewer samples if they take longer. The small size has warmed it up."""


class Sampler:
    """A system's process, which is started when it is needed, on a new store."""

    def __init__(self, module: str, home: Path, place: Place, limit: float) -> None:
        self._module, self._home, self._place, self._limit = module, home, place, limit
        self._process: subprocess.Popen[str] | None = None
        self._stack = contextlib.ExitStack()

    def _start(self) -> None:
        if self._process:
            return
        folder = self._stack.enter_context(tempfile.TemporaryDirectory(dir=self._place.folder))
        place = Place(Path(folder), self._place.server)
        store = asyncio.run(place.url())
        self._stack.callback(lambda: asyncio.run(place.drop(store)))
        # Users' commands start from cached bytecode.
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        environment |= {"PYDANTIC_AI_NO_BANNER": "1", "PYDANTIC_AI_NO_VERSION_CHECK": "1"}
        command, pipe = (
            [sys.executable, "-m", "benchmarks.census.sampler", self._module, store],
            subprocess.PIPE,
        )
        self._process = self._stack.enter_context(
            subprocess.Popen(command, cwd=self._home, env=environment, stdin=pipe, stdout=pipe, text=True)
        )
        self._stack.callback(self._process.kill)

    def sample(self, request: str) -> tuple[float, float]:
        """Return a figure and its wall time: infinity after the limit, and NaN if the process has failed."""
        self._start()
        self._ask(request, None)
        began = time.monotonic()
        figure = self._ask("go", self._limit)
        if not math.isfinite(figure):
            self.close()
        return figure, time.monotonic() - began

    def _ask(self, line: str, limit: float | None) -> float:
        with contextlib.suppress(BrokenPipeError):
            os.write(self._process.stdin.fileno(), f"{line}\n".encode())
        answered = select.select([self._process.stdout], [], [], limit)[0]
        return float(self._process.stdout.readline() or "nan") if answered else math.inf

    def close(self) -> None:
        self._stack.close()
        self._process = None


def _medians(turns: list[tuple[Sampler, str]], samples: int, seconds: float) -> list[float]:
    """Take each sampler's samples in turns, because a machine's speed changes from minute to minute."""
    found: dict[tuple[Sampler, str], list[float]] = {turn: [] for turn in turns}
    left = dict.fromkeys(turns, seconds)
    for turn in turns * (1 + samples):
        if left[turn] > 0:
            figure, took = turn[0].sample(turn[1])
            found[turn].append(figure)
            left[turn] -= took
            if not math.isfinite(figure):
                found[turn], left[turn] = [figure], 0
    return [statistics.median(figures[1:] or figures) for figures in found.values()]


def _measured(
    name: str, sizes: tuple[int, ...], ours: list[Sampler], dbos: Sampler | None, samples: int
) -> list[tuple[float, ...]]:
    """Return each system's figures by size. The peer's come last, and may be empty."""
    row = ROWS[name]
    systems = [(sampler, row.work) for sampler in ours]
    if row.beside == "dbos" and dbos:
        systems.append((dbos, row.work))
    by_size = []
    for size in sizes:
        turns = [(sampler, f"{name} {size} {work}") for sampler, work in systems]
        if row.beside == "bare":
            turns.append((ours[-1], f"{name} {size} bare_agent"))
        seconds = math.inf if size == sizes[0] else samples * _SECONDS_A_SAMPLE
        figures = _medians(turns, 0 if row.memory else samples, seconds)
        by_size.append([figure / size if row.each else figure for figure in figures])
    return [*zip(*by_size, strict=True), ()][: len(ours) + 1]


def _number(figure: float, limit: float) -> str:
    if not math.isfinite(figure):
        return "failed" if math.isnan(figure) else f"over {limit:g} s"
    return f"{figure:,.{0 if figure >= 10 else 1 if figure >= 1 else 2}f}"


def _ratio(one: float, other: float) -> str:
    return f"{one / other:.1f}" if math.isfinite(one + other) and other else "?"


def _cells(row: Row, sizes: tuple[int, ...], figures: list[tuple[float, ...]], limit: float) -> Iterator[str]:
    *_, ours, peer = figures
    yield row.title
    in_bytes = (f"{size // MB} MB" if size >= MB else f"{size // KB} kB" for size in sizes)
    yield " / ".join(in_bytes if row.kind else (f"{size:,}" for size in sizes))
    for system in figures:
        yield " / ".join(_number(figure, limit) for figure in system)
    yield " / ".join(map(_ratio, ours, peer, strict=False))
    yield _ratio(ours[2] * (10 if row.each else 1), ours[1]) if len(ours) == 3 else ""


def _checkout(commit: str, folder: Path) -> Path:
    """Return a folder in which ``python -m`` finds that commit's effectlog, and these benchmarks."""
    archive = subprocess.check_output(["git", "archive", commit, "effectlog"], cwd=_ROOT)
    home = Path(tempfile.mkdtemp(dir=folder))
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(home)
    (home / "benchmarks").symlink_to(_ROOT / "benchmarks")
    return home


def _table(place: Place, homes: list[Path], options: argparse.Namespace) -> bool:
    """Print a store's table row by row. Return whether every result was right."""
    ours = [Sampler(_OURS, home, place, options.limit) for home in homes]
    dbos = Sampler(_DBOS, _ROOT, place, options.limit) if util.find_spec("dbos") else None
    peer = f"dbos {metadata.version('dbos')}" if dbos else "dbos (not installed)"
    titles = [f"{place.name}, processor ms", "sizes", *options.against, "effectlog", peer, "ratio", "growth"]
    print(f"| {' | '.join(titles)} |\n|{'---|' * len(titles)}")
    right = True
    with contextlib.ExitStack() as stack:

        def close() -> None:
            for sampler in filter(None, [*ours, dbos]):
                sampler.close()

        stack.callback(close)
        for name in options.rows:
            row = ROWS[name]
            sizes = row.sizes if not options.quick else (min(row.sizes[0], MB),)
            if row.alone or row.memory:
                close()
            figures = _measured(name, sizes, ours, dbos, 1 if options.quick else options.samples)
            if row.alone:
                close()
            print(f"| {' | '.join(_cells(row, sizes, figures, options.limit))} |", flush=True)
            right &= not any(math.isnan(figure) for system in figures for figure in system)
    print()
    return right


def main(arguments: list[str] | None = None) -> int:
    """Measure the processor time of every feature, small and large, beside DBOS if it is installed."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.census", description=main.__doc__)
    add = parser.add_argument
    add("--store", choices=("sqlite", "postgres", "both"), default="both" if at_hand() else "sqlite")
    add("--rows", nargs="+", choices=ROWS, default=[*ROWS], metavar="NAME", help=", ".join(ROWS))
    add("--against", nargs="+", default=[], metavar="COMMIT", help="measure these commits too, in turns")
    add("--samples", type=int, default=3, metavar="N", help="samples after the warm-up (default: 3)")
    add("--limit", type=float, default=15, metavar="SECONDS", help="for one sample (default: 15)")
    add("--quick", action="store_true", help="one sample of each row's small size, to see that it runs")
    options = parser.parse_args(arguments)
    if options.samples < 1 or not 0 < options.limit < math.inf:
        parser.error("--samples and --limit must be above 0")
    where = machine()
    with tempfile.TemporaryDirectory(prefix="effectlog-census-") as folder:
        try:
            homes = [*(_checkout(commit, Path(folder)) for commit in options.against), _ROOT]
        except subprocess.CalledProcessError:
            parser.error(f"--against needs commits of this repository, got {' '.join(options.against)}")
        right = True
        for store in ("sqlite", "postgres") if options.store == "both" else (options.store,):
            with server(store) as url:
                right &= _table(Place(Path(folder), url), homes, options)
    print(", ".join(f"{key} {value}" for key, value in where.items()))
    return 0 if right else 1


if __name__ == "__main__":
    sys.exit(main())
