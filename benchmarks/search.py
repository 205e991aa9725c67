"""What a search for a part of a key costs, in the dashboard and with ``effectlog runs --key``.

    python -m benchmarks.search [RUNS ...]

Prints the median time of each search, and the peak memory of its process.
A command's time includes its start.
"""

from __future__ import annotations

import asyncio
import statistics
import subprocess
import sys
import time
from functools import partial

import httpx

from benchmarks.failure_window.server import server
from benchmarks.filled import FIRST_ORDER, on_postgres, on_sqlite, orders
from effectlog import EffectLog
from effectlog.ui import asgi

ROUNDS = 3
MEASURED = """
import runpy, sys
del sys.argv[0]
try:
    runpy.run_module(sys.argv[0], run_name="__main__")
finally:
    print(open("/proc/self/status").read())
"""
"""Needs Linux. A child's ``ru_maxrss`` would include the memory of its parent."""


async def dashboard(url: str, part: str) -> None:
    """Print the seconds of a search, the longest wait of a read beside it, and whether it was cut short."""
    async with EffectLog(url) as log:
        transport = httpx.ASGITransport(asgi(log, lambda *_: "ann"))
        async with httpx.AsyncClient(transport=transport, base_url="http://page") as client:
            await client.get("/runs")  # Compiles the templates.
            begun, longest = time.perf_counter(), 0.0
            searching = asyncio.create_task(client.get("/runs", params={"find": part}))
            while not (await asyncio.wait([searching], timeout=0.05))[0]:
                asked = time.perf_counter()
                await log.list_runs(limit=1)
                longest = max(longest, time.perf_counter() - asked)
            print(time.perf_counter() - begun, longest, "cut short" in searching.result().text)


def process(*words: str) -> tuple[str, float, float]:
    """Run a module, and return its output, its seconds and its peak memory in MB."""
    begun = time.perf_counter()
    done = subprocess.run(
        [sys.executable, "-c", MEASURED, *words], capture_output=True, text=True, check=True
    )
    said, _, status = (done.stderr + done.stdout).partition("Name:")
    return said, time.perf_counter() - begun, int(status.partition("VmHWM:")[2].split()[0]) / 1024


def report(name: str, url: str, runs: int) -> None:
    """Print a row for each kind of hit."""
    for hit, part in (("newest", FIRST_ORDER + runs - 1), ("oldest", FIRST_ORDER), ("none", 9_999_999)):
        pages = [process("benchmarks.search", "--page", url, str(part)) for _ in range(ROUNDS)]
        listed = [process("effectlog", "runs", "--store", url, "--key", str(part)) for _ in range(ROUNDS)]
        figures = [said.split()[-3:] for said, _, _ in pages]
        cut = sum(one[2] == "True" for one in figures) + sum("cut short" in one[0] for one in listed)
        print(
            f"{name:<11}{runs:>10,} runs, hit: {hit:<7}"
            f"dashboard {statistics.median(float(one[0]) for one in figures):.2f} s, "
            f"{max(one[2] for one in pages):.0f} MB, "
            f"a read waited {max(float(one[1]) for one in figures) * 1000:.0f} ms; "
            f"command {statistics.median(one[1] for one in listed):.2f} s, "
            f"{max(one[2] for one in listed):.0f} MB; cut short {cut} of {2 * ROUNDS}",
            flush=True,
        )


async def measure(postgres: str, sizes: list[int]) -> None:
    """Fill each store, and print its rows."""
    for name, store in (("SQLite", on_sqlite), ("PostgreSQL", partial(on_postgres, postgres))):
        for runs in sizes:
            async with store(runs, orders) as url:
                await asyncio.to_thread(report, name, url, runs)


def main() -> None:
    """Measure on the server that EFFECTLOG_TEST_POSTGRES names, or on one of its own."""
    if sys.argv[1:2] == ["--page"]:
        asyncio.run(dashboard(*sys.argv[2:]))
        return
    with server("postgres") as url:
        assert url is not None
        asyncio.run(measure(url, [int(one) for one in sys.argv[1:]] or [100_000, 1_000_000]))


if __name__ == "__main__":
    main()
