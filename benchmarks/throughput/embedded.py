"""Figures of one process: runs side by side, a long run, its replay, and the decorator outside an attempt."""

from __future__ import annotations

import asyncio
import timeit
from dataclasses import replace
from statistics import median
from typing import Any

from benchmarks.throughput import floor
from benchmarks.throughput.figures import Figure, Pair, Rate, spread
from benchmarks.throughput.place import Place
from benchmarks.throughput.timing import AT_A_TIME, CALLERS, EFFECTS, LongRun, Stopwatch, by_callers
from benchmarks.throughput.work import few, few_sync, long_runs, many, trivial_sync
from effectlog import EffectLog, Task


async def side_by_side(
    store: str, runs: int, effects: int = EFFECTS, task: Task[..., int, Any] = few
) -> Rate:
    """From one enqueue of all runs until the caller has every result."""
    async with EffectLog(store) as log:
        watch = Stopwatch()
        handles = await log.enqueue_many(task, [(effects,)] * runs)
        async with log.worker(concurrency=AT_A_TIME):
            results = await asyncio.gather(*(run.result() for run in handles))
            rate = watch.rate(runs * effects)
    assert results == [effects] * runs
    return rate


async def one_by_one(store: str, runs: int) -> Rate:
    """The same, but several callers enqueue the runs one by one while the worker executes them."""
    async with EffectLog(store) as log, log.worker(concurrency=AT_A_TIME):
        watch = Stopwatch()
        handles = await by_callers([lambda: log.enqueue(few, EFFECTS)] * CALLERS, runs)
        results = await asyncio.gather(*(run.result() for run in handles))
        rate = watch.rate(runs * EFFECTS)
    assert results == [EFFECTS] * runs
    return rate


async def in_sequence(store: str, effects: int) -> Rate:
    """The effects of one run, one after the other."""
    timed = LongRun(effects)
    commits = await _execute(store, timed)
    return replace(timed.last_attempt(), commits=commits)


async def replayed(store: str, effects: int) -> LongRun:
    """The same effects in a second attempt, answered from the journal."""
    timed = LongRun(effects, twice=True)
    await _execute(store, timed)
    return timed


async def _execute(store: str, timed: LongRun) -> int:
    """Has a worker execute the run, and returns the number of commits."""
    long_runs.append(timed)
    async with EffectLog(store) as log, log.worker():
        before = log._engine.commits  # noqa: SLF001 - counted there
        run = await log.enqueue(many)
        await run.result()
        return log._engine.commits - before  # noqa: SLF001 - as above


async def measure_side_by_side(place: Place, repetitions: int, runs: int) -> Figure:
    pair = Pair()
    for _ in range(repetitions):
        pair.floor.append(floor.side_by_side(await place.url(), runs))
        pair.ours.append(await side_by_side(await place.url(), runs))
    name = f"{runs:,} runs of 5 effects, 100 at a time"
    return pair.figure(name, "effects/s")


async def measure_threads(place: Place, repetitions: int, runs: int) -> Figure:
    pair = Pair()
    for _ in range(repetitions):
        pair.floor.append(await side_by_side(await place.url(), runs))
        pair.ours.append(await side_by_side(await place.url(), runs, task=few_sync))
    return pair.figure(f"the same in threads (`def`), beside `async def`, {runs:,} runs", "effects/s")


async def measure_sequence(place: Place, repetitions: int, effects: int) -> list[Figure]:
    pair = Pair()
    for _ in range(repetitions):
        pair.floor.append(floor.in_sequence(await place.url(), effects))
        pair.ours.append(await in_sequence(await place.url(), effects))
    each = median(rate.commits or 0 for rate in pair.ours) / effects
    name = f"{place.name}: {effects:,} effects in sequence, {each:.3f} durable commits each"
    return [pair.figure(name, "effects/s")]


async def measure_replay(place: Place, repetitions: int, effects: int) -> Figure:
    rates = [(await replayed(await place.url(), effects)).last_attempt() for _ in range(repetitions)]
    each = [rate.seconds / rate.count * 1e6 for rate in rates]
    cpu = f"{median(rate.cpu_us for rate in rates):.1f} / -"
    return Figure(
        f"replay of {effects:,} recorded effects, inside the task",
        spread(each, "µs an effect", 1),
        cpu_us=cpu,
        each=each,
    )


def _undecorated(number: int) -> int:
    return number


def measure_outside(repetitions: int) -> Figure:
    count = 100_000
    ours = [timeit.timeit(lambda: trivial_sync(1), number=count) / count * 1e6 for _ in range(repetitions)]
    bare = [timeit.timeit(lambda: _undecorated(1), number=count) / count * 1e6 for _ in range(repetitions)]
    name = "a call of an effect outside any attempt"
    return Figure(name, spread(ours, "µs", 2), f"{median(bare):.2f} µs undecorated", each=ours)
