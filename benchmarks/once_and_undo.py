"""What ``once`` and ``undo=`` cost, beside an ordinary effect.

    python -m benchmarks.once_and_undo [--store both]

Prints the median milliseconds and the commits of one call inside a task, measured in turns.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import tempfile
import time
import uuid
from pathlib import Path

from benchmarks.failure_window.server import server
from benchmarks.throughput.place import Place
from effectlog import EffectLog, durable_task, effect


@effect(key="reverse:{number}")
async def reverse(number: int) -> None:
    """Do nothing."""


@effect(key="plain:{number}")
async def plain(number: int) -> None:
    """Do nothing."""


@effect(key="undoable:{number}", undo=reverse)
async def undoable(number: int) -> None:
    """Do nothing."""


@durable_task
async def shared() -> None:
    """Call one effect."""
    await plain(0)


CALLS = {
    "an effect": lambda _, number: plain(number),
    "an effect with undo=": lambda _, number: undoable(number),
    "once, a new run of one effect": lambda key, number: shared.once(f"{key} {number}"),
    "once, a run that has ended": lambda key, number: shared.once(f"{key} {number}"),
}


@durable_task
async def repeat(name: str, key: str, calls: int) -> None:
    """Make the call so many times in sequence."""
    for number in range(calls):
        await CALLS[name](key, number)


async def measure(place: Place, calls: int, rounds: int) -> None:
    """Print a line for each kind of call."""
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in CALLS}
    async with EffectLog(await place.url()) as log, log.worker():
        engine = log.run_service.engine
        for _ in range(rounds):
            key = uuid.uuid4().hex
            for name, samples in found.items():
                began, commits = time.perf_counter(), engine.commits
                await (await log.enqueue(repeat, name, key, calls)).result()
                samples.append(((time.perf_counter() - began) / calls, (engine.commits - commits) / calls))
    print(place.name)
    for name, samples in found.items():
        seconds, commits_each = map(statistics.median, zip(*samples, strict=True))
        print(f"  {name:<36}{seconds * 1000:6.1f} ms {commits_each:5.1f} commits")


def main(arguments: list[str] | None = None) -> int:
    """Measure each kind of call on new stores."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.once_and_undo", description=main.__doc__)
    parser.add_argument("--store", choices=("sqlite", "both"), default="sqlite")
    parser.add_argument("--calls", type=int, default=50)
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args(arguments)
    both = options.store == "both"
    with tempfile.TemporaryDirectory() as folder, server("postgres" if both else "sqlite") as url:
        for address in (None, url) if both else (None,):
            asyncio.run(measure(Place(Path(folder), address), options.calls, options.rounds))
    return 0


if __name__ == "__main__":
    sys.exit(main())
