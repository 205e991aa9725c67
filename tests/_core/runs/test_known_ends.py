"""Danger: a call reads what its own commits have told it, or takes from them an end that doesn't hold."""

from __future__ import annotations

import asyncio
import contextlib
from unittest import mock

import pytest
from msgspec.structs import replace
from support.on_each_store import log, store

from effectlog import (
    EffectLog,
    IdempotencyConflict,
    Retry,
    RunCancelled,
    RunFailed,
    RunHeld,
    RunState,
    StoreClosed,
    StoreError,
    durable_task,
    effect,
)
from effectlog._core.engine.engine import Engine
from effectlog._core.runs.run_here import found_success
from effectlog.store import commands as c
from effectlog.store.rows import NewRun, RunEnd

__all__ = ["log", "store"]

executed: list[str] = []


@pytest.fixture(autouse=True)
def _nothing_yet():
    executed.clear()


@effect(key="charge", in_doubt="hold")
def charge(order: str) -> str:
    if order == "doubt":
        raise TimeoutError
    return f"paid {order}"


@durable_task(key="{order}", retry=Retry(max_attempts=1))
async def pay(order: str, cents: int = 0) -> str:
    executed.append(order)
    if order == "declined":
        raise ValueError("declined")
    return await asyncio.to_thread(charge, order)  # An effect that blocks the loop may call the engine.


@durable_task(key="{order}", retry="caller")
def pay_or_retry(order: str) -> str:
    executed.append(order)
    if len(executed) == 1:
        raise ConnectionError
    return charge(order)


@durable_task(key="{name}", retry=Retry(max_attempts=1))
async def outer(name: str, order: str) -> str:
    return await pay(order)


@durable_task(key="{name}", retry=Retry(max_attempts=1))
def outer_sync(name: str, order: str) -> str:
    return pay_or_retry(order)


@contextlib.contextmanager
def no_reads():
    """Fail if the block sends anything to the engine's loop, as every read does."""
    with (
        mock.patch.object(Engine, "call", autospec=True, side_effect=Engine.call) as call,
        mock.patch.object(Engine, "end_of", autospec=True, side_effect=Engine.end_of) as end_of,
    ):
        yield
    assert (call.call_args_list, end_of.call_args_list) == ([], [])


async def test_neither_a_new_call_nor_its_repeat_reads_the_store(log):
    await pay("first")
    with no_reads():
        assert [await pay("A"), await pay("A"), await log.run(pay, "A")] == ["paid A"] * 3
    assert executed == ["first", "A"]


async def test_once_inside_a_task_reads_no_run_that_has_succeeded(log):
    await outer("first", "A")
    with no_reads():
        assert await outer("second", "A") == "paid A"
    assert executed == ["A"]


async def test_a_repeat_makes_no_worker_poll_outside_or_inside(log):
    engine, news = log.run_service.engine, []

    async def news_of(call) -> int:
        await engine.commit(c.Claim("owner", "worker", 30.0, (), 1))  # Earlier batches have notified by now.
        news.clear()
        await call()
        await engine.commit(c.Claim("owner", "worker", 30.0, (), 1))
        return len(news)

    @durable_task
    async def inside() -> int:
        return await news_of(lambda: pay("A"))

    # Not by ``listen``, which would also report changes that the store finds by polling.
    with mock.patch.object(engine.changes, "_listeners", [news.append]):
        assert await news_of(lambda: pay("A")) > 0
        assert [await news_of(lambda: pay("A")), await log.run(inside)] == [0, 0]


async def test_repeats_in_one_batch_get_each_its_own_end(log):
    await pay("A")
    await pay("B")
    orders = [*"ABCABC"]
    assert await asyncio.gather(*map(pay, orders)) == [f"paid {order}" for order in orders]
    assert executed == [*"ABC"]


async def test_a_found_failure_is_raised_as_a_replay_outside_and_inside(log):
    with pytest.raises(ValueError, match="declined"):
        await pay("declined")
    with pytest.raises(ValueError, match="declined") as again:
        await pay("declined")
    assert "is a replay" in "".join(again.value.__notes__)
    with pytest.raises(RunFailed, match="declined"):
        await outer("one", "declined")
    assert executed == ["declined"]


@pytest.mark.parametrize("inside", [False, True])
async def test_a_failure_that_a_caller_may_retry_is_restarted_and_its_success_is_not_read(log, inside):
    def call(name):
        return asyncio.to_thread(outer_sync, name, "A") if inside else asyncio.to_thread(pay_or_retry, "A")

    with pytest.raises(RunFailed):
        await call("fails")
    assert await call("restarts") == "paid A"
    with no_reads():
        assert await call("repeats") == "paid A"
    assert executed == ["A", "A"]


async def test_a_run_that_is_held_or_cancelled_says_so(log):
    for _ in range(2):
        with pytest.raises(RunHeld, match="charge"):
            await pay("doubt")
    await (await log.enqueue(pay, "B")).cancel()
    with pytest.raises(RunCancelled):
        await pay("B")


async def test_other_arguments_get_no_result(log):
    await pay("A", 1)
    with pytest.raises(IdempotencyConflict):
        await pay("A", 2)


@durable_task(key="{size}")
async def report(size: int) -> str:
    executed.append("report")
    return "x" * size


async def test_a_large_result_is_read_outside_the_transaction(log):
    await report(70_000)
    with mock.patch.object(Engine, "end_of", autospec=True, side_effect=Engine.end_of) as end_of:
        assert len(await report(70_000)) == 70_000
    assert (end_of.call_count, executed) == (1, ["report"])


@pytest.mark.parametrize("state", [RunState.FAILED, RunState.CANCELLED, RunState.HELD])
def test_an_end_that_may_change_is_taken_from_no_store(state):
    assert found_success(c.Created(("run",), False, "{}", RunEnd(state))) is None


@pytest.mark.parametrize("by_id", [False, True])
async def test_a_run_that_its_own_transaction_claims_is_as_stored(log, by_id):
    origin = {"event": "e", "correlation_id": "c", "parent_id": "p", "depth": 2, "trace": "t"}
    run = NewRun("new", "task", b"[1]", carried=b"{}", concurrency_key="k", **origin)
    claim = c.Claim("owner", "worker", 30.0, (c.TaskLimit(("task",)),), 1, run_id="new" if by_id else None)
    engine = log.run_service.engine
    _, claimed = await engine.commit(c.CreateRuns((run,), "scope", "key"), claim)
    assert claimed.runs == (await engine.read(engine.store.get("new")),)
    later = replace(run, id="later", delay=3600.0)
    _, claimed = await engine.commit(c.CreateRuns((later,), "scope"), replace(claim, run_id="later"))
    assert not claimed.runs


async def test_a_call_after_the_log_has_closed_or_reopened(store):
    async with EffectLog(store) as log:
        await log.run(pay, "A")
    with pytest.raises(StoreClosed):
        await log.run(pay, "A")
    async with log:
        assert await log.run(pay, "B") == "paid B"


async def test_an_outage_during_the_first_call_spares_the_next(log):
    liveness = log.run_service.engine.store.liveness
    down = mock.patch.object(type(liveness), "hold", side_effect=StoreError("down", transient=True))
    with down, pytest.raises(StoreError, match="down"):
        await pay("A")
    assert await pay("A") == "paid A"
