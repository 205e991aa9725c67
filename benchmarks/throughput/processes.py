"""Figures that need processes of their own: takeover, import, and new work for an idle worker."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from statistics import median, quantiles

import psutil

from benchmarks.failure_window.judging import judge
from benchmarks.failure_window.runner import Times, play
from benchmarks.failure_window.scenarios import CASES
from benchmarks.failure_window.worker import StoreAt
from benchmarks.throughput import work
from benchmarks.throughput.figures import Figure, spread
from benchmarks.throughput.place import Place
from effectlog import EffectLog
from effectlog.testing.destinations import CountingDestination

_LEASE = 30.0
_IMPORT = "from effectlog import EffectLog, durable_task, effect"


def measure_takeover(folder: Path, repetitions: int) -> Figure:
    """From the SIGKILL of one worker to the begin of the other one's attempt."""
    took = asyncio.run(_takeovers(folder, repetitions))
    name = f"takeover after SIGKILL, lease {_LEASE:.0f} s"
    return Figure(name, spread(took, "ms"), "the lease", f"{max(took) / _LEASE / 10:.2f}%", each=took)


async def _takeovers(folder: Path, repetitions: int) -> list[float]:
    case = next(case for case in CASES if case.id == "S5-keyed")
    took: list[float] = []
    with CountingDestination("replay", process=True) as destination:
        for number in range(repetitions):
            store = StoreAt(str(folder / f"takeover-{number}.db"))
            record = await play(case, number, store, destination, Times(_LEASE, 0.0), asyncio.Lock())
            judgement = judge(record | {"store": "sqlite"}, case)
            assert not judgement.wrong, judgement.wrong
            took.append(judgement.takeover or 0.0)
    return took


def measure_import(repetitions: int) -> list[Figure]:
    """What a program pays before its first line, in fresh processes and with compiled files in place."""
    with tempfile.TemporaryDirectory() as compiled:
        python = partial(_python, compiled)
        loaded = (
            f"import sys; {_IMPORT}; print(*(m for m in sys.modules if m.partition('.')[0] != 'effectlog'))"
        )
        others = [name for name in python("-c", loaded).split() if name != "__main__"]
        before = f"import contextlib, importlib\nwith contextlib.suppress(ImportError): [importlib.import_module(m) for m in {others}]"
        shapes = {
            "whole": ("", _IMPORT),
            "ours": (before, _IMPORT),
            "wrapt": ("import asyncio, sqlite3", "import wrapt"),
        }
        took: dict[str, list[float]] = {name: [] for name in [*shapes, "help"]}
        for _ in range(repetitions):
            for name, (first, then) in shapes.items():
                script = f"{first}\nimport time; began = time.process_time(); {then}; print(time.process_time() - began)"
                took[name].append(float(python("-c", script)) * 1000)
            began = time.perf_counter()
            python("-m", "effectlog", "--help")
            took["help"].append((time.perf_counter() - began) * 1000)
    wrapt = f"{median(took['wrapt']):.0f} ms wrapt, {median(took['whole']):.0f} ms with all that it needs"
    return [
        Figure(
            "import of what a program uses: CPU of effectlog's own modules",
            spread(took["ours"], "ms"),
            wrapt,
            each=took["ours"],
        ),
        Figure("effectlog --help", spread(took["help"], "ms"), each=took["help"]),
    ]


def _python(compiled: str, *arguments: str) -> str:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    return subprocess.run(
        [sys.executable, *arguments],
        env=environment | {"PYTHONPYCACHEPREFIX": compiled},
        stdout=subprocess.PIPE,
        check=True,
        text=True,
    ).stdout


async def measure_workers(place: Place, runs: int) -> list[Figure]:
    """Whether more worker processes execute at least as much as one."""
    many = 4 if place.server else 2
    alone, together = [await _executed(place, runs, processes) for processes in (1, many)]
    return [
        Figure(
            f"{place.name}: {many} worker processes, {runs:,} runs of 5 effects",
            f"{together:,.0f} effects/s",
            f"{alone:,.0f} by one",
            f"{together / alone:.0%}",
            each=[together],
        )
    ]


async def _executed(place: Place, runs: int, processes: int) -> float:
    url = await place.url()
    async with EffectLog(url) as log, contextlib.AsyncExitStack() as stack:
        for _ in range(processes):
            await stack.enter_async_context(served(url))
        began = time.perf_counter()
        handles = await log.enqueue_many(work.few, [(5,)] * runs)
        await asyncio.gather(*(run.result() for run in handles))
        return runs * 5 / (time.perf_counter() - began)


@contextlib.asynccontextmanager
async def served(store: str) -> AsyncIterator[psutil.Process]:
    """A worker as people start it, from the command line."""
    command = [sys.executable, "-m", "effectlog", "worker", work.__name__, "--store", store]
    process = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE)
    try:
        assert process.stderr is not None
        while b" serves " not in await process.stderr.readline():
            pass
        yield psutil.Process(process.pid)
    finally:
        process.terminate()
        await process.wait()


def measure_idle_worker(folder: Path, starts: int, idle: float) -> list[Figure]:
    """How soon an idle worker begins what another process enqueues, and what waiting for it costs."""
    return asyncio.run(_idle_worker(str(folder / "idle.db"), starts, idle))


async def _idle_worker(store: str, starts: int, idle: float) -> list[Figure]:
    async with EffectLog(store) as log, served(store) as worker:
        await asyncio.sleep(1.0)
        before, began = worker.cpu_times(), time.perf_counter()
        await asyncio.sleep(idle)
        after, seconds = worker.cpu_times(), time.perf_counter() - began
        used = (after.user + after.system - before.user - before.system) / seconds * 100
        latencies = [await _latency(log) for _ in range(starts)]
    cuts = quantiles(latencies, n=100)
    start = f"p50 {cuts[49]:.1f} ms, p99 {cuts[98]:.1f} ms"
    return [
        Figure("new work from another process begins, idle worker", start, each=latencies),
        Figure("that worker while idle", f"{used:.2f} % of a core", each=[used]),
    ]


async def _latency(log: EffectLog) -> float:
    """Milliseconds from the call of ``enqueue``, its own commit included, to the begin of the task's body."""
    await asyncio.sleep(random.uniform(0.03, 0.15))
    called = time.monotonic()
    run = await log.enqueue(work.started_at)
    return (await run.result() - called) * 1000
