"""User code that blocks its loop, or the interpreter itself: the lease survives it."""

from __future__ import annotations

import asyncio
import ctypes
import time

import pytest
from support.polling import eventually
from support.worker_processes import Field
from worker_app import blocking

from effectlog import EffectLog, durable_task, effect

KEPT = 1.25
"""A lease that is to be kept: it survives a standstill of half a second."""


@effect(key="block:{seconds}")
def block(seconds: float) -> str:
    time.sleep(seconds)
    return "blocked"


@durable_task(name="blocks its loop")
async def blocks(seconds: float) -> str:
    return block(seconds)


@effect(key="gil")
def hold_interpreter(seconds: float) -> None:
    ctypes.PyDLL(None).usleep(int(seconds * 1_000_000))  # PyDLL keeps the interpreter lock.


@durable_task(name="holds the interpreter")
async def holds_interpreter(seconds: float) -> str:
    hold_interpreter(seconds)
    return "held"


@pytest.mark.paced
@pytest.mark.parametrize("share", [0.8, 3.0])
async def test_the_lease_survives_a_blocked_loop(field: Field, share: float) -> None:
    async with EffectLog(field.db, lease=KEPT) as log, log.worker():
        run = await log.enqueue(blocks, share * KEPT)
        await run.result(10)
        record = await run.record()
    assert (record.result, len(record.attempts), record.effects[0].requests) == ("blocked", 1, 1)


@pytest.mark.slow
@pytest.mark.paced
async def test_no_peer_starts_a_run_whose_loop_is_blocked_for_three_leases(
    field: Field, log: EffectLog
) -> None:
    for _ in range(2):
        field.worker(lease=1.0)
    run = await log.enqueue(blocking, "a", 3.0)
    assert await run.result(15) == "a"
    assert field.whats() == ["a"]
    assert len((await run.record()).attempts) == 1


@pytest.mark.paced
async def test_code_that_holds_the_interpreter_ends_once(field: Field) -> None:
    """The whole process stands still: the lease may be lost, and then the loss is noticed and told."""
    async with EffectLog(field.db, lease=KEPT) as log:
        async with log.worker():
            short = await log.enqueue(holds_interpreter, KEPT * 0.5)
            assert await short.result(10) == "held"
            long = await log.enqueue(holds_interpreter, KEPT * 2)
            assert await long.result(10) == "held"
        assert len((await short.record()).attempts) == 1
        record = await long.record()
        assert record.effects[0].requests == 1 or len(record.attempts) > 1


@pytest.mark.paced
async def test_many_blocking_threads_of_the_default_pool_do_not_stop_the_heartbeat(field: Field) -> None:
    @durable_task(name="fills the pool")
    async def fills_the_pool() -> int:
        await asyncio.gather(*(asyncio.to_thread(time.sleep, 0.3 * KEPT) for _ in range(60)))
        return 1

    async with EffectLog(field.db, lease=KEPT) as log, EffectLog(field.db, lease=KEPT) as peer, log.worker():
        run = await log.enqueue(fills_the_pool)
        await eventually(run.record, lambda record: record.attempts, interval=0.005)
        async with peer.worker():
            assert await run.result(20) == 1
    async with EffectLog(field.db) as log:
        (record,) = await log.list_runs()
    assert len(record.attempts) == 1


@pytest.mark.paced
async def test_two_hundred_runs_on_a_short_lease_are_all_kept(field: Field) -> None:
    @durable_task(name="one of many")
    async def one_of_many(n: int) -> int:
        for _ in range(20):
            await asyncio.sleep(0.1)
        return n

    async with EffectLog(field.db, lease=2.0) as log, EffectLog(field.db, lease=2.0) as peer:
        async with log.worker(concurrency=200):
            runs = await log.enqueue_many(one_of_many, [(n,) for n in range(200)])
            async with peer.worker():
                assert await asyncio.gather(*(run.result(30) for run in runs)) == list(range(200))
        records = await log.list_runs(limit=200)
    assert [len(record.attempts) for record in records] == [1] * 200


@pytest.mark.slow
@pytest.mark.paced
async def test_an_effect_of_many_leases_is_one_attempt_and_one_request(field: Field) -> None:
    @effect(key="long")
    async def long_effect() -> str:
        await asyncio.sleep(5 * KEPT)
        return "sent"

    @durable_task(name="many leases")
    async def many_leases() -> str:
        return await long_effect()

    logs = [EffectLog(field.db, lease=KEPT) for _ in range(3)]
    async with logs[0] as a, logs[1] as b, logs[2] as c, a.worker(), b.worker(), c.worker():
        run = await a.enqueue(many_leases)
        assert await run.result(20) == "sent"
        record = await run.record()
    assert (len(record.attempts), record.effects[0].requests) == (1, 1)
