"""How work is timed and spread over callers: the same for effectlog, its peers and the bare store."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median

from benchmarks.throughput.figures import Rate

EFFECTS = 5
"""Effects of a short run."""
AT_A_TIME = 100
CALLERS = 16
WARM_UP = 6
"""Untimed runs before a latency. PostgreSQL settles on a statement's plan after five calls."""


@dataclass(frozen=True, slots=True)
class Stopwatch:
    """The wall and processor clocks at the moment of its creation."""

    wall: float = field(default_factory=time.perf_counter)
    cpu: float = field(default_factory=time.process_time)

    def rate(self, count: int, *, until: Stopwatch | None = None, commits: int | None = None) -> Rate:
        end = until or Stopwatch()
        return Rate(count, end.wall - self.wall, end.cpu - self.cpu, commits)


class LongRun:
    """Times the effects of one run from inside its task, attempt by attempt."""

    def __init__(self, effects: int, *, twice: bool = False) -> None:
        self.effects = effects
        self._twice = twice
        self._began: list[Stopwatch] = []
        self._ended: list[Stopwatch] = []

    def attempt(self) -> Iterator[int]:
        """The effects' numbers. With ``twice``, the first attempt fails after the last of them."""
        self._began.append(Stopwatch())
        yield from range(self.effects)
        self._ended.append(Stopwatch())
        if self._twice and len(self._ended) == 1:
            raise RuntimeError("once more")

    def last_attempt(self) -> Rate:
        """From its first effect to its last."""
        assert len(self._began) == (2 if self._twice else 1), "the run was interrupted"
        return self._began[-1].rate(self.effects, until=self._ended[-1])

    def replay(self) -> Rate:
        """From the failure until the run is back at that point.

        Systems load the journal before they call the task, so the time inside the task would omit that.
        """
        failed, caught_up = self._ended
        return failed.rate(self.effects, until=caught_up)


async def by_callers[T](callers: Sequence[Callable[[], Awaitable[T]]], calls: int) -> list[T]:
    """Makes so many calls in all. Each caller awaits one call before it makes the next."""
    todo = iter(range(calls))
    answers: list[T] = []

    async def keep_calling(call: Callable[[], Awaitable[T]]) -> None:
        for _ in todo:
            answers.append(await call())  # noqa: PERF401 - in the order of arrival, across callers

    await asyncio.gather(*map(keep_calling, callers))
    return answers


async def p50(run: Callable[[], Awaitable[object]], samples: int) -> Rate:
    """The median time of one run on an idle system."""
    taken = []
    for pause in _pauses(samples):
        await asyncio.sleep(pause)
        watch = Stopwatch()
        await run()
        taken.append(watch.rate(1))
    return middle(taken[WARM_UP:])


def p50_sync(run: Callable[[], object], samples: int) -> Rate:
    """The same for systems that must not be called on an event loop."""
    taken = []
    for pause in _pauses(samples):
        time.sleep(pause)
        watch = Stopwatch()
        run()
        taken.append(watch.rate(1))
    return middle(taken[WARM_UP:])


def _pauses(samples: int) -> list[float]:
    """Long enough for a worker to become idle, and uneven, so that no run keeps step with a poll."""
    return [0.0] * WARM_UP + [random.uniform(0.035, 0.06) for _ in range(samples)]


def middle(taken: Sequence[Rate]) -> Rate:
    """The median wall time and the median processor time."""
    return Rate(1, median(rate.seconds for rate in taken), median(rate.cpu for rate in taken))
