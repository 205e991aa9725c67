"""Danger: a batch hears only of its first failure, or takes an outage of the store for a failed payout."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from effectlog import (
    EffectLog,
    Retry,
    Run,
    RunCancelled,
    RunFailed,
    RunHeld,
    StoreError,
    blocking,
    current_log,
    durable_task,
    effect,
    join,
)
from effectlog._core.sync import SyncRun

ONCE = Retry(max_attempts=1)
SELLERS = ["ann", "bad bob", "cem", "bad dee"]
closed: set[str] = set()
reports: list[list[str]] = []


@pytest.fixture(autouse=True)
def _two_accounts_are_closed() -> None:
    closed.update(SELLERS[1::2])
    reports.clear()


@effect(key="pay", approval="Pay?", approval_if=lambda seller: seller == "rich", final=LookupError)
async def transfer(seller: str) -> None: ...


@durable_task(name="joined.pay", key="{seller}", retry=ONCE)
async def pay(seller: str) -> str:
    if seller in closed:
        raise ValueError(seller)
    await transfer(seller)
    return f"paid {seller}"


def words(results: list[Any]) -> list[str]:
    return [f"failed {one.message}" if isinstance(one, RunFailed) else one for one in results]


EXPECTED = ["paid ann", "failed bad bob", "paid cem", "failed bad dee"]


@effect(key="report", in_doubt="resend")
async def report(lines: list[str]) -> None:
    reports.append(lines)


@durable_task(name="joined.batch", retry=ONCE)
async def batch(then: str = "") -> list[str]:
    children = [await current_log().enqueue(pay, seller) for seller in SELLERS]
    results = await join(children, return_exceptions=True)
    if then == "raise" and (errors := [one for one in results if isinstance(one, Exception)]):
        raise ExceptionGroup("payouts have failed", errors)
    if then == "report":
        await report(words(results))
        if closed:
            raise ValueError("after the report")
    return words(results)


@durable_task(name="joined.blocking batch")
def blocking_batch() -> list[str]:
    children = [current_log().sync.enqueue(pay, seller) for seller in SELLERS]
    return words(blocking.join(children, return_exceptions=True))


TASKS = [pay, batch, blocking_batch]


@pytest.mark.parametrize("task", [batch, blocking_batch], ids=["async", "sync"])
async def test_a_task_gets_each_error_in_its_runs_place(log: EffectLog, task: Any) -> None:
    async with log.worker(tasks=TASKS):
        assert await (await log.enqueue(task)).result(30) == EXPECTED


async def test_a_caller_gets_each_error_in_its_runs_place(log: EffectLog) -> None:
    runs = [await log.enqueue(pay, seller) for seller in [*SELLERS, "gone", "rich"]]
    await runs[-2].cancel()
    async with log.worker(tasks=TASKS):
        awaited = await join(runs, return_exceptions=True)
    handles = [await asyncio.to_thread(log.sync.get_run, run.id) for run in runs]
    blocked = await asyncio.to_thread(blocking.join, handles, return_exceptions=True)
    for *results, cancelled, held in (awaited, blocked):
        assert words(results) == EXPECTED
        assert (type(cancelled), type(held)) == (RunCancelled, RunHeld)
    with pytest.raises(RunFailed, match="bad bob"):
        await join(runs)


async def test_a_batch_that_raises_its_errors_finishes_after_the_guides_retries(log: EffectLog) -> None:
    async with log.worker(tasks=TASKS):
        run = await log.enqueue(batch, "raise")
        with pytest.raises(RunFailed, match="payouts have failed"):
            await run.result(30)
        closed.clear()
        await log.retry_runs(parent_id=run.id)
        await run.retry()
        assert await run.result(30) == [f"paid {seller}" for seller in SELLERS]


async def test_failures_that_a_batch_has_reported_are_replayed(log: EffectLog) -> None:
    async with log.worker(tasks=TASKS):
        run = await log.enqueue(batch, "report")
        with pytest.raises(RunFailed, match="after the report"):
            await run.result(30)
        closed.clear()
        await log.retry_runs(parent_id=run.id)
        await run.retry()
        assert await run.result(30) == EXPECTED
    assert reports == [EXPECTED]


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
async def test_an_error_of_the_store_is_raised_and_not_returned(store: str) -> None:
    async with EffectLog(store) as log:
        run: Run[str] = await log.enqueue(pay, "ann")
        handle: SyncRun[str] = await asyncio.to_thread(log.sync.get_run, run.id)
    with pytest.raises(StoreError):
        await join([run], return_exceptions=True)
    with pytest.raises(StoreError):
        await asyncio.to_thread(blocking.join, [handle], return_exceptions=True)
