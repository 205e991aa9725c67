"""Danger: twenty workers send twenty reports, or none, because the one that was to do it has died."""

from __future__ import annotations

import asyncio
import multiprocessing
import signal
from pathlib import Path
from typing import Any

import pytest
import tick_app
from support.bare_store import store
from support.polling import eventually

from effectlog import EffectLog

__all__ = ["store"]

processes = multiprocessing.get_context("spawn")


async def ticks_of(log: EffectLog) -> list[int]:
    """The ticks that runs were made for, in order, each as often as it was."""
    records = [await (await log.get_run(run.id)).record() for run in await log.list_runs(limit=1000)]
    return sorted(int(record.args["tick"].timestamp()) for record in records)


def every(step: int, found: list[int]) -> list[int]:
    return list(range(found[0], found[-1] + 1, step))


@pytest.mark.slow
@pytest.mark.parametrize("point", ["before", "between", "after"])
async def test_a_kill_around_a_tick_leaves_both_or_neither(tmp_path: Path, point: str) -> None:
    store = str(tmp_path / "runs.db")
    child = processes.Process(target=tick_app.work_until_killed, args=(store, point))
    child.start()
    await asyncio.to_thread(child.join, 60)
    assert child.exitcode == -signal.SIGKILL, "it did not come to a tick"
    async with EffectLog(store) as log:
        (left,) = await log.list_schedules()
        made = await ticks_of(log)
        assert made == ([int(left.last_at.timestamp())] if left.last_at else [])
        assert bool(made) == (point == "after")
        first = int((left.last_at or left.next_at).timestamp())
        async with asyncio.timeout(20), log.worker(tasks=[tick_app.task(1)]):
            found = await eventually(lambda: ticks_of(log), lambda found: len(found) >= 3, interval=0.05)
    assert found == every(1, found)
    assert found[0] == first, "the tick at which the process died is lost"


@pytest.mark.slow
@pytest.mark.gate_runs("postgres")
async def test_twenty_workers_make_one_run_a_tick(store: str) -> None:
    found = await _work(store, [(1, 5), (1, 5), (1, 5), (1, 5)])
    assert len(found) >= 2
    assert found == every(1, found)


@pytest.mark.slow
async def test_two_releases_follow_the_one_that_opened_last(tmp_path: Path) -> None:
    store = str(tmp_path / "runs.db")
    async with EffectLog(store) as log, log.worker(tasks=[tick_app.task(1)]):
        pass
    found = await _work(store, [(1, 2), (2, 2)])
    async with EffectLog(store) as log:
        (schedule,) = await log.list_schedules()
    step = int(schedule.expression.split()[1])
    later = found[-2:]
    assert later == every(step, later), f"the schedule is {schedule.expression}, and the ticks are {found}"
    assert len(set(found)) == len(found)


async def _work(store: str, workers: list[tuple[int, int]]) -> list[int]:
    """Let processes work side by side, each with an interval and a number of workers."""
    ready = processes.Barrier(len(workers))
    started: list[Any] = [
        processes.Process(target=tick_app.work_beside_others, args=(store, *one, 3.3, ready))
        for one in workers
    ]
    for process in started:
        process.start()
    for process in started:
        await asyncio.to_thread(process.join, 60)
    assert [process.exitcode for process in started] == [0] * len(started)
    async with EffectLog(store) as log:
        return await ticks_of(log)
