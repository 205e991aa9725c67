"""What a rate costs: effects in sequence to a destination with one that is never reached, and without."""

from __future__ import annotations

import time
from statistics import median

from benchmarks.throughput.figures import Figure, spread
from benchmarks.throughput.place import Place
from effectlog import Destination, EffectLog, Rate, durable_task, effect

_ROUNDS = 20
"""How often the two take turns: what else the machine does then meets both."""
_PLAIN = Destination("plain")
_LIMITED = Destination("limited", rate=Rate(1_000_000, 1, burst=1_000_000))


@effect(key="plain:{number}", destination=_PLAIN, own_key=True)
async def plain(number: int) -> int:
    return number


@effect(key="limited:{number}", destination=_LIMITED, own_key=True)
async def limited(number: int) -> int:
    return number


@durable_task
async def in_turns(effects: int) -> list[tuple[float, float]]:
    """Seconds that the plain and the limited ones of each round took."""
    taken = []
    for begin in range(0, effects, effects // _ROUNDS):
        times = [time.perf_counter()]
        for kind in (plain, limited):
            for number in range(begin, begin + effects // _ROUNDS):
                await kind(number)
            times.append(time.perf_counter())
        taken.append((times[1] - times[0], times[2] - times[1]))
    return taken


async def measure_limited(place: Place, repetitions: int, effects: int) -> list[Figure]:
    rounds = [pair for _ in range(repetitions) for pair in await _run(place, effects)]
    each = effects / _ROUNDS / 1e6
    with_rate, without = (median(pair[n] for pair in rounds) / each for n in (1, 0))
    return [
        Figure(
            f"an effect with a rate, {place.name}",
            f"{with_rate:,.0f} µs",
            f"{without:,.0f} µs without",
            spread([pair[1] / pair[0] for pair in rounds], "times", 2),
            each=[pair[1] / each for pair in rounds],
        )
    ]


async def _run(place: Place, effects: int) -> list[tuple[float, float]]:
    async with EffectLog(await place.url()) as log:
        return await log.run(in_turns, effects)
