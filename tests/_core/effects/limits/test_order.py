"""Danger: a rate limit silently undoes a task's priority or the turns of its keys."""

from __future__ import annotations

import asyncio
from datetime import datetime
from typing import Any

import pytest
from support.on_each_store import log, reached, store

from effectlog import Destination, EffectLog, MarkKind, Rate, RunState, durable_task, effect
from effectlog._base.model import AttemptOutcome
from effectlog._core.decorators.registry import rank_of
from effectlog._core.decorators.task import spec_of
from effectlog._core.execution.undo import undo_task
from effectlog.store import commands as c
from effectlog.store.rules.rate_limits import AGAIN, NEW

__all__ = ["log", "store"]
pytestmark = pytest.mark.usefixtures("own_schedules")
on_sqlite = pytest.mark.parametrize("store", ["sqlite"], indirect=True)

RATES = {"rare": Rate(1, per=300), "slow": Rate(1, per=50), "quick": Rate(20, per=1)}
DESTINATIONS = {name: Destination(f"{name} mail", rate=rate) for name, rate in RATES.items()}


def mailer(name: str, rate: str = "rare", sent: list[str] | None = None, **options: Any) -> Any:
    @effect(key="mail", name=f"mail of {name}", destination=DESTINATIONS[rate], own_key=True)
    async def mail(tenant: str) -> None:
        if sent is not None:
            sent.append(tenant)

    async def body(tenant: str) -> None:
        await mail(tenant)

    return durable_task(name=name, **options)(body)


async def slots(log: EffectLog, task: Any, runs: int, **worker: Any) -> list[datetime]:
    """Execute new runs on a worker of their own, and return when those that park will resume."""
    started = await log.enqueue_many(task, [("big",)] * runs)
    async with log.worker(**(worker or {"tasks": [task]})):
        records = [await reached(run, "waiting", "succeeded") for run in started]
    return sorted(record.waiting.until for record in records if record.waiting)


@on_sqlite
@pytest.mark.parametrize(("lowest", "low", "high"), [(0, 0, 10), (-10, -10, 0), (-10, 0, 10), (5, 5, 10)])
async def test_the_worker_of_an_urgent_queue_passes_the_parked_runs(
    log: EffectLog, lowest: int, low: int, high: int
) -> None:
    mailer("other", priority=lowest)
    bulk, urgent = mailer("bulk", priority=low), mailer("urgent", priority=high, queue="urgent")
    parked = await slots(log, bulk, 10)
    (slot,) = await slots(log, urgent, 1, queues=["urgent"])
    assert slot < parked[4]


def test_a_positive_priority_is_ahead_without_a_lower_task_and_so_is_its_undo() -> None:
    urgent = spec_of(mailer("urgent", priority=1))
    assert rank_of(urgent) == rank_of(undo_task(urgent)) == 1
    assert rank_of(spec_of(mailer("bulk"))) == 0


def test_many_chores_lift_an_ordinary_task_no_more_than_one() -> None:
    tasks = [spec_of(mailer(f"level {level}", priority=level)) for level in (-3, -2, -1, 0, 1)]
    assert list(map(rank_of, tasks)) == [0, 1, 1, 1, 2]


@on_sqlite
async def test_a_fair_task_frees_its_slot_in_a_pause_that_the_destination_asks_for(log: EffectLog) -> None:
    await log._engine.commit(c.SlowDownAll(DESTINATIONS["quick"].limit_name, 50))
    assert await slots(log, mailer("fair", "quick", fair_key="{tenant}", concurrency=20), 1)


async def test_an_urgent_run_is_first_after_a_pause(log: EffectLog) -> None:
    bulk, urgent = mailer("bulk", fair_key="{tenant}"), mailer("urgent", priority=1)
    await slots(log, bulk, 1)
    await log.pause_destination(DESTINATIONS["rare"], by="ann")
    await slots(log, bulk, 5)
    await slots(log, urgent, 2)
    await log.resume_destination(DESTINATIONS["rare"])
    parked = sorted(await log.list_runs(state="waiting"), key=lambda run: run.waiting.until)
    assert [run.task for run in parked] == ["urgent"] * 2 + ["bulk"] * 5


@pytest.mark.slow
async def test_an_urgent_run_is_brought_forward_from_behind_ten_thousand(log: EffectLog) -> None:
    await log.enqueue_many(mailer("bulk"), [("big",)] * 10_000)
    urgent, commit = await log.enqueue(mailer("urgent"), "small"), log._engine.commit
    for task, lane, delay in (("bulk", NEW, 600.0), ("urgent", AGAIN, 3600.0)):
        (claimed,) = await commit(c.Claim("owner", "worker", 600.0, (c.TaskLimit((task,)),), 10_000))
        wait = c.Wait(MarkKind.RATE, "mail", delay=delay, lane=lane)
        fences = [c.Fence(run.row.id, 1) for run in claimed.runs]
        await commit(*(c.EndAttempt(f, AttemptOutcome.WAITED, RunState.WAITING, wait=wait) for f in fences))
    await commit(c.KeepLimit("mail"), c.DealPlaces("mail", resumed=True))
    record = await urgent.record()
    assert record.state == "waiting"
    assert (record.due_at - record.created_at).total_seconds() < 600


@on_sqlite
@pytest.mark.parametrize(
    ("rate", "options"),
    [
        ("slow", {}),
        ("slow", {"concurrency": 2}),
        ("rare", {"concurrency": 1}),
        ("slow", {"concurrency": 1, "timeout": 40}),
    ],
)
async def test_a_fair_task_parks_if_its_runs_are_many_or_the_wait_is_long(
    log: EffectLog, rate: str, options: dict[str, int]
) -> None:
    assert len(await slots(log, mailer("fair", rate, fair_key="{tenant}", **options), 4)) == 3


@on_sqlite
@pytest.mark.slow
async def test_the_advised_concurrency_keeps_the_turns_beside_another_tasks_burst(log: EffectLog) -> None:
    sent: list[str] = []
    fair = mailer("fair", "quick", sent, fair_key="{tenant}", concurrency=1)
    await log.enqueue_many(burst := mailer("burst", "quick"), [("other",)] * 40)
    first, *_ = await log.enqueue_many(fair, [("big",)] * 50)
    async with log.worker(tasks=[burst, fair]), asyncio.timeout(60):
        await first.result()
        small = await log.enqueue(fair, "small")
        before = len(sent)
        await small.result()
    assert sent.index("small") - before <= 2
    assert not await log.list_runs(task=fair, state="waiting")
