"""Danger: who is on call sees another number than the lists of doubts, questions and dead letters have."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from datetime import datetime
from pathlib import Path

import pytest
from support.dict_store import DictStore
from support.on_each_store import store  # noqa: F401 - a fixture, instead of this folder's

from effectlog import Applied, EffectLog, Retry, RunFailed, RunHeld, durable_task, effect
from effectlog._core.telemetry.open_stores import watched
from effectlog.store.protocol import Backlog, TellsBacklog


@effect(key="mail:{order}", in_doubt="hold")
async def mail(order: str) -> None:
    raise ConnectionError("no answer")


@effect(key="pay:{order}")
async def pay(order: str) -> None:
    raise ConnectionError("no answer")


@effect(key="refund:{order}", approval="Refund {order}?")
async def refund(order: str) -> None:
    pass


@durable_task(name="gauged.mails")
async def mails(order: str) -> None:
    await mail(order)


@durable_task(name="gauged.pays", retry=Retry(max_attempts=1))
async def pays(order: str) -> None:
    await pay(order)


@durable_task(name="gauged.refunds")
async def refunds(order: str) -> None:
    await refund(order)


async def backlog(log: EffectLog) -> Backlog:
    found = log.run_service.engine.store
    assert isinstance(found, TellsBacklog)
    return await log.run_service.engine.read(found.backlog())


async def test_the_gauges_have_the_numbers_of_the_lists(store: str) -> None:  # noqa: F811
    async with EffectLog(store) as log:
        with pytest.raises(RunHeld):
            await log.run(mails, "a")
        with pytest.raises(RunFailed):
            await log.run(pays, "b")
        with pytest.raises(RunHeld):
            await log.run(refunds, "c")
        await log.enqueue(pays, "d")
        await log.enqueue(mails.with_options(delay=600), "e")

        found = await backlog(log)
        assert found.states == {"pending": 2, "running": 0, "waiting": 0, "held": 2}
        assert found.dead_letters == {"gauged.mails": 0, "gauged.pays": 1, "gauged.refunds": 0}
        assert found.doubts == len(await log.list_doubts()) == 2
        assert 0 < found.oldest_doubt < 20
        assert 0 < found.due["gauged.pays"] < 20
        assert found.due["gauged.mails"] == found.due["gauged.refunds"] == 0
        (opened,) = watched()
        questions = opened.questions(0.0)
        assert questions is not None
        assert questions.count == len(await log.list_questions()) == 1

        (held,) = [doubt for doubt in await log.list_doubts() if doubt.task == "gauged.mails"]
        await log.resolve(held.run_id, held.effect.key, Applied(None), by="test")
        assert (await backlog(log)).doubts == 1


@pytest.mark.usefixtures("own_schedules")
async def test_a_schedule_that_no_worker_follows_is_due(tmp_path: Path) -> None:
    """It makes no runs, so no run is late."""

    @durable_task(name="gauged.monthly", every="0 0 1 * *")
    async def monthly(tick: datetime) -> None:
        pass

    database = tmp_path / "schedules.db"
    async with EffectLog(database) as log:
        async with log.worker():
            pass
        (opened,) = watched()
        found = await asyncio.to_thread(opened.backlog, 0.0)
        assert found is not None
        assert found.due["gauged.monthly"] == 0
    with closing(sqlite3.connect(database)) as connection, connection:
        connection.execute("UPDATE effectlog_schedules SET next_at = next_at - 40 * 86400")
    async with EffectLog(database):
        (opened,) = watched()
        found = await asyncio.to_thread(opened.backlog, 0.0)
        assert found is not None
        assert found.due["gauged.monthly"] > 0


async def test_a_store_that_tells_only_its_health_has_gauges_too() -> None:
    async with EffectLog(DictStore([])) as log:
        await log.enqueue(pays, "a")
        (opened,) = watched()
        found = await asyncio.to_thread(opened.backlog, 0.0)
    assert found is not None
    assert found.states["pending"] == 1
    assert found.doubts is None
