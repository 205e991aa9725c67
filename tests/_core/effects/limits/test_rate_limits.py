"""Danger: four processes each keep to the limit, and together they send four times as much.

With real processes, which are killed or stopped in the middle; the destination counts what arrives.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import rate_app
from support.polling import eventually

from effectlog import EffectLog

processes = multiprocessing.get_context("spawn")
MOST = rate_app.RATE.count + rate_app.RATE.burst


class Crew:
    """Four worker processes on one store."""

    def __init__(self, store: str, counted: Path) -> None:
        self.store = store
        self.counted = counted
        self.members: list[Any] = []

    def start(self) -> None:
        self.members = [
            processes.Process(target=rate_app.work, args=(self.store, str(self.counted))) for _ in range(4)
        ]
        for member in self.members:
            member.start()

    def signal(self, number: signal.Signals) -> None:
        for member in self.members:
            os.kill(member.pid, number)

    async def until_arrived(self, count: int) -> list[float]:
        """Wait until so many different runs have sent. Returns when each request arrived."""
        await eventually(
            lambda: len({number for _, number, _ in rate_app.arrivals(self.counted)}) >= count,
            timeout=120,
            interval=0.05,
        )
        return [at for at, _, _ in rate_app.arrivals(self.counted)]


@pytest.fixture(params=["sqlite", "postgres"])
def crew(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Crew]:
    store = str(tmp_path / "runs.db")
    if request.param == "postgres":
        store = str(request.getfixturevalue("postgres_database"))
    crew = Crew(store, tmp_path / "arrivals")
    yield crew
    for member in crew.members:
        member.kill()
        member.join()


async def fill(store: str, runs: int) -> None:
    async with EffectLog(store) as log:
        await log.enqueue_many(rate_app.posts, [(number,) for number in range(runs)])


async def grants(store: str) -> list[float]:
    """When each effect was first granted a request, by the store's clock."""
    async with EffectLog(store) as log:
        found = [await (await log.get_run(run.id)).record() for run in await log.list_runs(limit=10_000)]
    return sorted(record.effects[0].started_at.timestamp() for record in found if record.effects)


async def check(crew: Crew) -> None:
    """Where requests arrive they may bunch, and PostgreSQL's time of a record is from before its commit."""
    assert rate_app.most_within(await grants(crew.store), 1.0) <= 1.05 * MOST
    assert rate_app.most_arrived_in_a_second(crew.counted) <= 1.05 * MOST


@pytest.mark.slow
@pytest.mark.paced
@pytest.mark.gate_runs("postgres")
async def test_all_together_keep_to_it_through_a_standstill_and_a_kill_of_all(crew: Crew) -> None:
    await fill(crew.store, 400)
    crew.start()
    await crew.until_arrived(100)
    crew.signal(signal.SIGSTOP)
    await asyncio.sleep(1.5)  # More than the time of the rate: what was granted before counts no more.
    crew.signal(signal.SIGCONT)
    await crew.until_arrived(250)
    crew.signal(signal.SIGKILL)
    crew.start()
    await crew.until_arrived(400)
    await check(crew)


@pytest.mark.slow
@pytest.mark.paced
@pytest.mark.gate_runs("sqlite-200")
@pytest.mark.parametrize("doubts", [200, pytest.param(1000, marks=pytest.mark.long)])
async def test_doubts_are_not_all_resent_at_once(
    crew: Crew, monkeypatch: pytest.MonkeyPatch, doubts: int
) -> None:
    """Requests that were made at another rate and have no answer: that of the newer processes holds."""
    await fill(crew.store, doubts)
    with monkeypatch.context() as patched:
        patched.setenv("REQUESTS_A_SECOND", "1000000")
        patched.setenv("AT_A_TIME", str(doubts))
        patched.setenv("NO_ANSWER", "1")
        crew.start()
        await crew.until_arrived(doubts)
        crew.signal(signal.SIGKILL)
    crew.counted.unlink()
    crew.start()
    await crew.until_arrived(doubts)
    assert rate_app.most_arrived_in_a_second(crew.counted) <= 1.05 * MOST


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.timeout(400)
async def test_the_rate_is_used_before_and_after_a_kill_and_a_standstill_of_fifty_seconds(crew: Crew) -> None:
    await fill(crew.store, 5000)
    spans = []

    async def work(until: int) -> None:
        begun = (await crew.until_arrived(until - 1400))[-1]
        spans.append((begun, (await crew.until_arrived(until))[-1]))

    crew.start()
    await work(1500)
    crew.signal(signal.SIGKILL)
    crew.start()
    await work(3000)
    crew.signal(signal.SIGSTOP)
    await asyncio.sleep(50)
    crew.signal(signal.SIGCONT)
    await work(4500)
    await crew.until_arrived(5000)
    await check(crew)
    used = [1400 / rate_app.RATE.count / (end - begin) for begin, end in spans]
    assert min(used) >= 0.95, used
