"""What an operator's views read of a batch in which every second child has failed.

    python -m benchmarks.batch [--store both] [--children CHILDREN]

Prints the rows, the queries and the seconds of each view, beside those for a tenth of the children.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import httpx
from click.testing import CliRunner

from benchmarks.failure_window.server import server
from benchmarks.throughput.place import Place
from effectlog import EffectLog, Retry, RunFailed, current_log, durable_task, join
from effectlog.cli.main import command_line
from effectlog.store.postgres import PostgresStore
from effectlog.store.sqlite import SqliteStore
from effectlog.ui import asgi


@durable_task(name="batch.child", retry=Retry(max_attempts=1))
async def child(number: int) -> None:
    if number % 2:
        raise ValueError("no such customer")


@durable_task(name="batch.parent")
async def parent(children: int) -> None:
    runs = [
        await current_log().enqueue(child.with_options(idempotency_key=str(n)), n) for n in range(children)
    ]
    with suppress(RunFailed):
        await join(runs)
    for run in runs:
        with suppress(RunFailed):
            await run.result()


@dataclass
class Cost:
    """The rows that a view has got from the store, and its queries by their statements."""

    rows: int = 0
    queries: Counter[str] = field(default_factory=Counter)
    seconds: float = 0.0

    async def fetch(self, fetch: Callable[..., Any], statement: str, *args: Any, **named: Any) -> Any:
        found = await fetch(statement, *args, **named)
        self.rows += len(found)
        self.queries[statement] += 1
        return found

    def counting(self, kind: Any) -> Any:
        rows, snapshot = kind._rows, kind._snapshot  # noqa: SLF001 - they make the reads of a store
        return patch.multiple(
            kind,
            _rows=lambda store, *args, **named: self.fetch(partial(rows, store), *args, **named),
            _snapshot=lambda store, read, *args, **named: snapshot(
                store, lambda fetch: read(partial(self.fetch, fetch)), *args, **named
            ),
        )


def cost_of(view: Callable[[], object]) -> Cost:
    cost, began = Cost(), time.perf_counter()
    with cost.counting(SqliteStore), cost.counting(PostgresStore):
        view()
    cost.seconds = time.perf_counter() - began
    return cost


def command(url: str, *arguments: str) -> None:
    done = CliRunner().invoke(command_line, (*arguments, "--store", url), catch_exceptions=False)
    assert done.exit_code == (arguments[0] == "doctor"), done.output


def page(url: str, path: str) -> None:
    async def get() -> None:
        async with EffectLog(url) as log:
            transport = httpx.ASGITransport(asgi(log, lambda *_: "ann"))
            async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
                (await client.get(path)).raise_for_status()

    asyncio.run(get())


def result(url: str, run_id: str) -> None:
    with EffectLog(url) as log, suppress(RunFailed):
        log.sync.get_run(run_id).result()


def fill(url: str, children: int) -> None:
    with EffectLog(url) as log, log.sync.worker():
        log.sync.enqueue(parent, children).result()


def views(url: str) -> dict[str, Callable[[], None]]:
    with EffectLog(url) as log:
        (failed,) = log.sync.list_runs(state="failed", limit=1, values=False)
    top = str(failed.parent_id)
    return {
        "doctor": partial(command, url, "doctor"),
        "runs": partial(command, url, "runs"),
        "show CHILD": partial(command, url, "show", failed.id),
        "show PARENT": partial(command, url, "show", top),
        "show --tree": partial(command, url, "show", top, "--tree"),
        "first page": partial(page, url, "/"),
        "page of runs": partial(page, url, "/runs"),
        "child's page": partial(page, url, f"/runs/{failed.id}"),
        "parent's page": partial(page, url, f"/runs/{top}"),
        "child's result": partial(result, url, failed.id),
    }


def costs(url: str, children: int) -> dict[str, Cost]:
    """Fill an empty store, and return the cost of each view."""
    fill(url, children)
    return {name: cost_of(view) for name, view in views(url).items()}


def main(arguments: list[str] | None = None) -> int:
    """Measure each view on a small and on a large batch."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.batch", description=main.__doc__)
    parser.add_argument("--store", choices=("sqlite", "both"), default="sqlite")
    parser.add_argument("--children", type=int, default=10_000)
    options = parser.parse_args(arguments)
    both, sizes = options.store == "both", (options.children // 10, options.children)
    logging.disable()
    print(f"| store | view | {sizes[0]:,} children | {sizes[1]:,} | ratio of rows |\n|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as folder, server("postgres" if both else "sqlite") as url:
        for address in (None, url) if both else (None,):
            place = Place(Path(folder), address)
            small, large = (costs(asyncio.run(place.url()), size) for size in sizes)
            for name in small:
                pair = small[name], large[name]
                cells = (
                    f"{one.rows:,} rows, {one.queries.total():,} queries, {one.seconds:.2f} s" for one in pair
                )
                print(f"| {place.name} | {name} | {' | '.join(cells)} | {pair[1].rows / pair[0].rows:.1f} |")
    return 0


if __name__ == "__main__":
    sys.exit(main())
