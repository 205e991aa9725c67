"""Danger: a process that waited through an outage goes on pausing long after the store is back."""

from __future__ import annotations

import asyncio
import signal
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support.postgres_server import Server

from effectlog import EffectLog, RunCancelled, StoreError, durable_task
from effectlog._core.engine import run_ends
from effectlog._core.worker import claim_loop, maintenance

HOUR = 3600.0


@durable_task
async def nothing() -> None: ...


def each_step_takes_an_hour(monkeypatch: pytest.MonkeyPatch, module: Any, store: Any, method: str) -> None:
    """Move the module's clock on by an hour during each call of the method."""
    real, ahead = getattr(store, method), [0.0]

    async def slow(*args: Any) -> Any:
        ahead[0] += HOUR
        return await real(*args)

    monkeypatch.setattr(store, method, slow)
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + ahead[0]))


async def test_a_read_that_waited_an_hour_delays_no_later_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with EffectLog(tmp_path / "runs.db") as log:
        watch = log._engine._ends
        each_step_takes_an_hour(monkeypatch, run_ends, log._engine.store, "ends")
        for _ in range(3):
            await log._engine.read(watch._reread_some())
            watch._changed, watch._spent_at = True, run_ends.time.monotonic()
            assert (watch._pause() or 0) < 1


async def test_a_purge_goes_on_after_a_batch_that_waited_an_hour(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with EffectLog(tmp_path / "runs.db") as log:
        await log.run(nothing)
        monkeypatch.setattr(maintenance, "PURGE_BATCH", 1)
        monkeypatch.setattr(maintenance, "AWAY_INTERVAL", 0.01)
        each_step_takes_an_hour(monkeypatch, maintenance, log._engine, "commit")
        assert await asyncio.wait_for(log.purge(0), 10) == 1


async def test_a_worker_tries_to_claim_at_least_once_a_second(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    enough = asyncio.Event()

    async def away(_: object) -> float:
        raise StoreError("the store is away", transient=True)

    async def note(stopping: asyncio.Event, seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 10:
            enough.set()
            await stopping.wait()

    monkeypatch.setattr(claim_loop.ClaimLoop, "_round", away)
    monkeypatch.setattr(claim_loop, "is_set_within", note)
    async with EffectLog(tmp_path / "runs.db") as log, log.worker(tasks=[nothing]):
        await enough.wait()
    assert max(pauses) == 1


@pytest.mark.slow
@pytest.mark.timed
async def test_a_result_arrives_within_a_second_of_a_postgres_restart() -> None:
    server = await asyncio.to_thread(lambda: Server().start())
    try:
        async with EffectLog(server.url, check_store=False) as log:
            run = await log.enqueue(nothing)
            waiting = asyncio.create_task(run.result())
            await asyncio.sleep(0.2)
            await asyncio.to_thread(server.stop)
            await asyncio.sleep(3)  # The outage itself.
            await asyncio.to_thread(server.start)
            await asyncio.sleep(0.8)  # The read that waited finds the run still pending.
            async with EffectLog(server.url, check_store=False) as other:
                await (await other.get_run(run.id)).cancel()
                with pytest.raises(RunCancelled):
                    await asyncio.wait_for(waiting, 1)
    finally:
        server.stop(how=signal.SIGQUIT)
