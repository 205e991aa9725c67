"""Danger: a wait with a tiny timeout gives up before it has looked, although its answer is there."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest
from support.on_each_store import log, store
from support.providers import task

from effectlog import (
    EffectLog,
    RunCancelled,
    RunFailed,
    RunHeld,
    RunNotFound,
    RunPurged,
    StoreError,
    effect,
    signal,
)
from effectlog._core.runs import run as run_module

__all__ = ["log", "store"]


@pytest.fixture(autouse=True)
def _patient_first_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine can't fail a test then, and a wait that shouldn't happen ends at the test's limit."""
    monkeypatch.setattr(run_module, "_FIRST_READ", 600.0)


@effect(key="wire", in_doubt="hold")
def wire() -> None:
    raise TimeoutError


async def ended(log: EffectLog, function: Any) -> Any:
    job = task(function, key="order")
    run = await log.enqueue(job)
    with suppress(RunFailed, RunHeld):
        await log.run(job)
    return run


@pytest.mark.parametrize("timeout", [0, 1e-6])
async def test_a_run_that_has_succeeded_gives_its_result(log: EffectLog, timeout: float) -> None:
    run = await ended(log, lambda: 7)
    assert await run.result(timeout) == 7
    assert await asyncio.to_thread(lambda: log.sync.get_run(run.id).result(timeout)) == 7


@pytest.mark.parametrize(
    ("function", "error"),
    [(lambda: 1 / 0, RunFailed), (wire, RunHeld)],
    ids=["failed", "held"],
)
async def test_a_run_that_has_stopped_gives_its_error(log: EffectLog, function: Any, error: Any) -> None:
    run = await ended(log, function)
    with pytest.raises(error):
        await run.result(timeout=0)


@pytest.mark.parametrize(("keep_keys", "error"), [(None, RunNotFound), (60, RunPurged)])
async def test_a_cancelled_and_then_purged_run_says_so(log: EffectLog, keep_keys: Any, error: Any) -> None:
    run = await log.enqueue(task(lambda: 7, key="order"))
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result(timeout=0)
    await log.purge(0, keep_keys=keep_keys)
    with pytest.raises(error):
        await run.result(timeout=0)


async def test_an_unfinished_run_is_not_waited_for(log: EffectLog) -> None:
    run = await log.enqueue(task(lambda: 7))
    with pytest.raises(TimeoutError, match="has not ended within 0 s; it continues"):
        await run.result(timeout=0)


@pytest.mark.parametrize("trouble", ["silent", "down"])
async def test_a_store_that_does_not_answer_still_gives_a_timeout(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    async def read(*_: object) -> None:
        if trouble == "down":
            raise StoreError("the store is down", transient=True)
        await asyncio.Event().wait()

    run = await ended(log, lambda: 7)
    with monkeypatch.context() as patch:
        patch.setattr(run_module, "_FIRST_READ", 0.05)
        for name in ("summary", "ends"):
            patch.setattr(log._engine.store, name, read)
        with pytest.raises(TimeoutError, match="has not ended"):
            await run.result(timeout=0)


async def test_a_signal_that_has_arrived_is_returned_within_no_time(log: EffectLog) -> None:
    @signal(key="paid")
    def paid() -> int: ...

    run = await log.enqueue(job := task(lambda: paid.within("now", 0), key="order"))
    await run.send("paid", 5, by="Ada")
    assert await log.run(job) == 5


async def test_an_idle_worker_drains_within_no_time(log: EffectLog) -> None:
    async with log.worker(tasks=[task(lambda: 7)]) as worker:
        assert await worker.drain(0)
