"""Danger: a paused call that can't simply park its run uses up an attempt, or is never woken."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.new_store import new_store
from support.on_each_store import reached
from support.side_by_side import until

from effectlog import Destination, EffectLog, Retry, durable_task, effect
from effectlog._core.attempt import concurrent_work
from effectlog.store import commands as c
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

pytestmark = allows("no-key")

BANK, POST = Destination("bank beside"), Destination("post beside")
sent: list[str] = []
bodies: list[Any] = []


@pytest.fixture
async def log(tmp_path: Path, movable_clock: MovableClock) -> Any:
    async with EffectLog(SqliteStore(new_store(tmp_path), clock=movable_clock), lease=1e6) as log:
        yield log
    sent.clear()
    bodies.clear()


@effect(key="pay", destination=BANK, in_doubt="hold")
async def pay() -> None:
    sent.append(BANK.name)


@effect(key="mail", destination=POST, in_doubt="hold")
async def mail() -> None:
    sent.append(POST.name)


@effect(key="ask", approval="May I?", in_doubt="hold")
async def ask() -> None: ...


@durable_task
async def unserved() -> None: ...


@durable_task
async def pays_beside() -> None:
    await asyncio.gather(pay(), *(body() for body in bodies), return_exceptions=True)


@pytest.mark.parametrize("other", ["approval", "child", "destination"])
async def test_a_resume_sends_the_call_while_its_run_still_waits_for_something_else(
    log: EffectLog, movable_clock: MovableClock, other: str
) -> None:
    bodies.append(
        {"approval": ask, "child": (await log.enqueue(unserved)).result, "destination": mail}[other]
    )
    for destination in (BANK, POST):
        await log.pause_destination(destination, by="ann")
    async with log.worker(tasks=[pays_beside]):
        run = await log.enqueue(pays_beside)
        await reached(run, "held" if other == "approval" else "waiting")
        wait = (await log.run_service.stored(run.id)).row.waiting
        resumed = POST if wait and wait.key == BANK.name and other == "destination" else BANK
        await log.resume_destination(resumed)
        movable_clock.advance(5)
        await until(lambda: sent == [resumed.name])


@durable_task(timeout=1, retry=Retry(max_attempts=1))
async def in_a_hurry() -> None:
    one_at_a_time = asyncio.Lock()

    async def locked(call: Any) -> None:
        async with one_at_a_time:
            await call()

    await asyncio.gather(locked(pay), locked(mail))


@pytest.mark.paced
async def test_a_pause_does_not_use_up_the_tasks_timeout(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch, recwarn: pytest.WarningsRecorder
) -> None:
    monkeypatch.setattr(concurrent_work, "STALLED_AFTER", 1.7)
    await log.pause_destination(BANK, by="ann")
    async with log.worker(tasks=[in_a_hurry]):
        await reached(await log.enqueue(in_a_hurry), "waiting")
    assert not [one for one in recwarn if "can't be interrupted" in str(one.message)]


async def test_a_caller_without_a_worker_probes_though_others_have_left_their_slots(
    log: EffectLog, movable_clock: MovableClock, caplog: pytest.LogCaptureFixture
) -> None:
    others = [c.CountLookUp(c.Limit(BANK.name))] * 100
    await log.run_service.engine.commit(c.NoteOutage(BANK.name, down=True), *others)
    keyed = pays_beside.with_options(idempotency_key="one")
    run = await log.enqueue(keyed)
    calling = asyncio.create_task(log.run(keyed))
    await reached(run, "waiting")
    movable_clock.advance(5)
    await asyncio.wait_for(calling, 30)
    assert "leaves behind" not in caplog.text


SILENT = Destination("silent bank", pause_after=2)


@effect(key="hang", destination=SILENT, in_doubt="hold")
async def hang() -> None:
    bodies.pop().reschedule(0)
    await asyncio.Event().wait()


@durable_task
async def gives_up() -> None:
    async with asyncio.timeout(None) as limit:
        bodies.append(limit)
        await hang()


async def test_requests_that_the_bodys_own_timeout_cancels_show_an_outage(log: EffectLog) -> None:
    async with log.worker(tasks=[gives_up]):
        for state in ("held", "held", "waiting"):
            await reached(await log.enqueue(gives_up), state)
