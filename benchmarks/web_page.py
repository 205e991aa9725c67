"""What the page costs beside a big store: every page of ``effectlog ui``, on SQLite and on PostgreSQL.

    python -m benchmarks.web_page [RUNS]

Fills a store with a million runs (nine of ten succeeded; the others failed, are held, wait, or are due), asks
for each page in turns, and prints the median in milliseconds beside that of a store with a thousand runs.
"""

from __future__ import annotations

import asyncio
import re
import statistics
import sys
import time
from functools import partial

import httpx

from benchmarks.failure_window.server import server
from benchmarks.filled import on_postgres, on_sqlite
from effectlog import EffectLog
from effectlog.ui import asgi

ROUNDS = 15
SMALL = 1000


async def pages(url: str) -> dict[str, float]:
    """Median milliseconds of each page."""
    async with EffectLog(url) as log:
        transport = httpx.ASGITransport(asgi(log, lambda *_: "ann"))
        (held,) = await log.list_runs(state="held", limit=1)
        paths = {
            "needs you": "/",
            "runs": "/runs",
            "runs, state=running": "/runs?state=running",
            "runs, failed of one error": "/runs?state=failed&error=shop.GatewayError",
            "runs of a task of the last hour": "/runs?task=task3&since=hour",
            "find an order": f"/runs?find={held.id}",
            "doubts": "/doubts",
            "one run": f"/runs/{held.id}",
            "workers": "/workers",
            "schedules": "/schedules",
        }
        async with httpx.AsyncClient(transport=transport, base_url="http://page") as client:
            paths["decide"] = re.findall(r"/runs/[^/\"]+/resolve[^\"]+", (await client.get("/doubts")).text)[
                0
            ]
            cause = re.findall(r"cause=[^&\"]+", (await client.get("/")).text)[0]
            paths["retry the dead letters of one cause"] = f"/retry?{cause}"
            took: dict[str, list[float]] = {name: [] for name in paths}
            for _ in range(ROUNDS):
                for name, path in paths.items():
                    begun = time.perf_counter()
                    answer = await client.get(path)
                    took[name].append((time.perf_counter() - begun) * 1000)
                    assert answer.status_code in (200, 303), (name, answer.status_code, answer.text)
    return {name: statistics.median(times) for name, times in took.items()}


async def measure(postgres: str, runs: int) -> None:
    """Print the table."""
    for name, store in (("SQLite", on_sqlite), ("PostgreSQL", partial(on_postgres, postgres))):
        async with store(SMALL) as small, store(runs) as big:
            few, many = await pages(small), await pages(big)
        print(f"\n{name:<38}{SMALL:>12,} runs{runs:>12,} runs")
        for page, median in many.items():
            print(f"{page:<38}{few[page]:>14.1f} ms{median:>14.1f} ms")


def main() -> None:
    """Measure on the server that EFFECTLOG_TEST_POSTGRES names, or on one of its own."""
    with server("postgres") as url:
        assert url is not None
        asyncio.run(measure(url, int(sys.argv[1]) if len(sys.argv) > 1 else 1_000_000))


if __name__ == "__main__":
    main()
