"""A worker whose effect counts at a destination with a limit, in a process that is killed or stopped."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

from effectlog import Destination, EffectLog, Rate, current_attempt, durable_task, effect
from effectlog._core.effects import call

RATE = Rate(int(os.environ.get("REQUESTS_A_SECOND", "100")), per=1, burst=int(os.environ.get("BURST", "20")))
API = Destination("counted", rate=RATE)
counted: list[str] = []
"""The file in which arrivals are counted."""
asked_at: dict[str, float] = {}
"""By run: when its effect asked the store for the slot that it got."""


@effect(key="post", destination=API)
async def post(number: int) -> int:
    arrive(counted[0], number)
    if "NO_ANSWER" in os.environ:
        await asyncio.sleep(600)
    return number


@durable_task(name="posts", aliases=["posts again"])
async def posts(number: int) -> int:
    return await post(number)


def arrive(path: str, number: int) -> None:
    """Count a request where all processes of the machine do; one write of a line is never torn."""
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(file, f"{time.monotonic()} {number} {asked_at[current_attempt().run_id]}\n".encode())
    os.close(file)


def arrivals(path: Path) -> list[tuple[float, int, float]]:
    """For each request: when it arrived, its number, and when it asked for its slot."""
    lines = [line.split() for line in path.read_text().splitlines()] if path.exists() else []
    return sorted((float(at), int(number), float(asked)) for at, number, asked in lines)


def most_arrived_in_a_second(path: Path) -> int:
    """The largest number of requests that got their slot and arrived in the same second.

    A slow commit moves a request into a later second, which no limit can prevent. But a slot is good for a
    second only, so a request that comes later than that counts where it arrives.
    """
    spans = [(asked if at - asked < 1.0 else at, at) for at, _, asked in arrivals(path)]
    return max(sum(begin <= asked and at < begin + 1.0 for asked, at in spans) for begin, _ in spans)


def most_within(times: list[float], seconds: float) -> int:
    """The largest number of them in any span of this length."""
    begin = most = 0
    for end, at in enumerate(times):
        while times[begin] <= at - seconds:
            begin += 1
        most = max(most, end - begin + 1)
    return most


def work(store: str, path: str) -> None:
    counted[:] = [path]
    is_stale = call.is_stale

    def noted(state, reserved_at: float) -> bool:
        asked_at[state.attempt.run.row.id] = reserved_at
        return is_stale(state, reserved_at)

    call.is_stale = noted

    async def main() -> None:
        async with (
            EffectLog(store) as log,
            log.worker(tasks=[posts], concurrency=int(os.environ.get("AT_A_TIME", "50"))),
        ):
            await asyncio.sleep(600)

    asyncio.run(main())
