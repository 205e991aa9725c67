"""What an erase costs, beside a purge of the same runs.

    python -m benchmarks.erase [--store both] [--runs RUNS]

Prints the median seconds of each. A purge pauses between its batches, so compare the processor times.
Those exclude a PostgreSQL server, and include the rebuild of a small SQLite file after an erase.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.failure_window.server import server
from benchmarks.throughput.figures import Rate
from benchmarks.throughput.place import Place
from benchmarks.throughput.timing import Stopwatch
from benchmarks.throughput.work import few
from effectlog import EffectLog, current_log, durable_task, join

CHILDREN = 2


@durable_task
async def parent(number: int) -> None:
    """Make children of two effects each, and wait for them."""
    children = (few.with_options(idempotency_key=f"{number} {child}") for child in range(CHILDREN))
    await join([await current_log().enqueue(child, 2) for child in children])


async def deleted(place: Place, runs: int, *, erase: bool) -> Rate:
    """Fill a new store, and time the deletion of all its runs."""
    url = await place.url()
    async with EffectLog(url) as log:
        async with log.worker():
            parents = await log.enqueue_many(parent, [(n,) for n in range(runs // (1 + CHILDREN))])
            await join(parents)
        watch = Stopwatch()
        if erase:
            count = len((await log.erase([run.id for run in parents])).erased)
        else:
            count = await log.purge(0, keep_keys=86_400)
        rate = watch.rate(count)
    assert count == len(parents) * (1 + CHILDREN)
    await place.drop(url)
    return rate


async def measure(place: Place, runs: int, rounds: int) -> None:
    """Print one line for the store."""
    pairs = [[await deleted(place, runs, erase=erase) for erase in (False, True)] for _ in range(rounds)]
    cells = [
        f"{median(rate.seconds for rate in rates):.1f} s, CPU {median(rate.cpu for rate in rates):.2f} s"
        for rates in zip(*pairs, strict=True)
    ]
    ratio = median(erase.cpu / purge.cpu for purge, erase in pairs)
    print(f"| {place.name} | {' | '.join(cells)} | {ratio:.1f} |")


def main(arguments: list[str] | None = None) -> int:
    """Purge and erase in turns, each on a new store."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.erase", description=main.__doc__)
    parser.add_argument("--store", choices=("sqlite", "both"), default="sqlite")
    parser.add_argument("--runs", type=int, default=6000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args(arguments)
    both = options.store == "both"
    print(f"| {options.runs:,} runs | purge | erase | ratio of CPU times |\n|---|---|---|---|")
    with tempfile.TemporaryDirectory() as folder, server("postgres" if both else "sqlite") as url:
        for address in (None, url) if both else (None,):
            asyncio.run(measure(Place(Path(folder), address), options.runs, options.rounds))
    return 0


if __name__ == "__main__":
    sys.exit(main())
