"""Danger: a run is due, workers are idle, and whoever asks why it does not begin reads that it is due."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from support.polling import eventually

from effectlog import EffectLog, Task, durable_task
from effectlog._tools.operator.run_notes import notes_about
from effectlog._tools.operator.workers import SlotUsage
from effectlog.store import commands as c
from effectlog.store.protocol import WorkerRow, reported_tasks
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

gates: list[asyncio.Event] = []


@durable_task(name="one.at.a.time", concurrency=1)
async def limited(customer: str) -> None:
    await gates[-1].wait()


@durable_task(name="one.for.each", concurrency_key="{customer}")
async def keyed(customer: str) -> None:
    await gates[-1].wait()


@durable_task(name="any.number")
async def free(customer: str) -> None:
    await gates[-1].wait()


WAITS = {
    limited: (5, "waits for a slot: concurrency=1, run {} runs"),
    keyed: (5, "waits for a slot: another run with its concurrency_key= runs"),
    free: (1, "waits for a slot in a worker: the only one is taken"),
}


@pytest.fixture(params=["sqlite", "postgresql"])
def store_url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return str(tmp_path / "runs.db")
    return str(request.getfixturevalue("postgres_database"))


@pytest.mark.parametrize("task", WAITS, ids=str)
async def test_it_is_said_which_place_it_waits_for(store_url: str, task: Task[[str], None]) -> None:
    gates.append(asyncio.Event())
    places, expected = WAITS[task]
    async with EffectLog(store_url) as log, log.worker(concurrency=places, tasks=[task]):
        first = await log.enqueue(task, "Ada")
        await eventually(first.record, lambda record: record.state == "running")
        second = await log.enqueue(task, "Ada")
        summary = await log.run_service.summary(second.id)

        async def note():
            return (await notes_about(log.run_service, [summary])).about(summary)

        # The worker may not have reported itself yet.
        found = await eventually(note, lambda found: found != "no worker is alive", timeout=20)
        assert found == expected.format(first.id)
        gates[-1].set()
        await second.result(20)


def test_a_limit_that_a_worker_reports_is_no_task() -> None:
    row = WorkerRow("o", "w", "h", 1, 1, 0.0, None, reported_tasks({"b": None, "a": 3}))
    assert (row.tasks, row.limits) == (("a", "b"), {"a": 3})


async def test_a_worker_that_hangs_is_not_taken_for_one_that_is_about_to_begin(tmp_path: Path) -> None:
    clock = MovableClock()
    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=clock)) as log:
        run = await log.enqueue(free, "Ada")
        service = log.run_service
        beat = c.ReportWorker("ghost", "ghost", "elsewhere", 1, 10, None, ("any.number",))
        await service.engine.commit(beat)
        summary = await service.summary(run.id)
        assert (await notes_about(service, [summary])).about(summary).startswith(("due ", "in "))
        clock.advance(120)
        found = (await notes_about(service, [summary])).about(summary)
        assert found == "waits for a worker: none that knows it gives a sign of life"


def test_a_run_that_has_crashed_workers_is_said_to_wait_for_that() -> None:
    places = SlotUsage(running=1, example="other", limit=None, workers=5, free=4)
    assert places.awaited() == ""
    assert places.awaited(crashes=2) == "waits to be tried alone, because 2 attempts lost their worker"
