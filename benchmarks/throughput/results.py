"""What whoever waits for a result waits for: reads of ended runs, and the way from enqueue to result.

Beside each stands the same done bare on the same store in the same minutes: one row read through the same
driver, or as many durable commits, one after the other, as the run makes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Sequence
from statistics import median
from typing import Any

from benchmarks.throughput import floor
from benchmarks.throughput.embedded import side_by_side
from benchmarks.throughput.figures import Figure, Pair, Rate, spread
from benchmarks.throughput.place import Place
from benchmarks.throughput.processes import served
from benchmarks.throughput.timing import EFFECTS, p50
from benchmarks.throughput.work import few
from effectlog import EffectLog, Run

_TURN = 50
"""Samples of a latency before it is the bare store's turn."""
_WAITERS = 10_000


async def _ms(work: Awaitable[Any]) -> float:
    began = time.perf_counter()
    await work
    return (time.perf_counter() - began) * 1000


def _beside(name: str, ours: Sequence[float], bare: Sequence[float], what: str) -> Figure:
    return Figure(
        name,
        f"{median(ours):.2f} ms",
        f"{median(bare):.2f} ms for {what}",
        f"{median(ours) / median(bare):.1f} x",
        each=list(ours),
    )


async def measure_ended(place: Place, runs: int) -> list[Figure]:
    """Results of runs that have ended: fetched as they end, one by one, and all at a time."""
    url = await place.url()
    pair = Pair([await side_by_side(url, runs)], [floor.side_by_side(await place.url(), runs)])
    async with EffectLog(url) as log, place.bare_read(url) as read:
        handles = [await log.get_run(run.id) for run in await log.list_runs(limit=runs)]
        ours, alone = [], []
        for run in handles[:300]:  # In turns.
            alone.append(await _ms(read(run.id)))
            ours.append(await _ms(run.result()))
        together = [await _ms(asyncio.gather(*(run.result() for run in handles))) / runs for _ in range(5)]
    name = f"{place.name}: {runs:,} runs of 5 effects, every result fetched"
    return [
        pair.figure(name, "effects/s"),
        _beside(f"{place.name}: result() of an ended run", ours, alone, "a bare read"),
        _beside(
            f"{place.name}: result() of {runs:,} ended runs in one gather, each",
            together,
            alone,
            "a bare read",
        ),
    ]


async def measure_latency(place: Place, times: int) -> list[Figure]:
    """From the call of ``enqueue`` to the result in hand, with an idle worker."""
    return [
        await _latency(place, times, effects, across=across) for across in (False, True) for effects in (1, 5)
    ]


async def latency(store: str, samples: int, effects: int = EFFECTS, *, across: bool = False) -> Rate:
    """The median from enqueue to result; ``across``: the worker is another process."""
    async with EffectLog(store) as log, served(store) if across else log.worker():
        return await p50(lambda: _enqueue(log, effects), samples)


async def _latency(place: Place, times: int, effects: int, *, across: bool) -> Figure:
    ours, alone = [], []
    for _ in range(max(1, times // _TURN)):
        samples = min(times, _TURN)
        ours.append((await latency(await place.url(), samples, effects, across=across)).ms)
        alone.append(floor.latency(await place.url(), samples, effects).ms)
    commits = floor.BESIDE_EFFECTS + effects
    where = "across processes" if across else "in one process"
    name = f"{place.name}: enqueue → result, {effects} effect{'s' * (effects > 1)}, {where}, p50"
    return _beside(name, ours, alone, f"{commits} bare commits")


async def _enqueue(log: EffectLog, effects: int) -> int:
    run: Run[int] = await log.enqueue(few, effects)
    return await run.result()


async def measure_waiting(place: Place, runs: int) -> list[Figure]:
    """What it costs to wait for 10,000 runs of others while these change the store all the time."""
    url = await place.url()
    async with EffectLog(url) as log:
        later = await log.enqueue_many(few.with_options(delay=3600), [(1,)] * _WAITERS)
        waiting = [asyncio.ensure_future(run.result()) for run in later]
        work = await log.enqueue_many(few, [(5,)] * runs)
        await asyncio.sleep(1.0)
        async with served(url):
            began, cpu = time.perf_counter(), time.process_time()
            await work[-1].result()
            seconds, cpu = time.perf_counter() - began, time.process_time() - cpu
        for one in waiting:
            one.cancel()
        await asyncio.wait(waiting)
    used = cpu / seconds * 100
    name = f"{place.name}: waiting for {_WAITERS:,} runs of others, who execute all the time"
    return [Figure(name, spread([used], "% of a core", 1), each=[used])]
