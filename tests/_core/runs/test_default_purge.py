"""Danger: a default purge lets a late repeat pay again, or blocks an order that is still open."""

from __future__ import annotations

from contextlib import suppress

import pytest
from support.dict_store import Database, DictStore
from support.on_each_store import log, reached, store
from support.polling import eventually

from effectlog import (
    EffectLog,
    EffectLogWarning,
    Retry,
    RunFailed,
    RunPurged,
    RunState,
    current_attempt,
    current_log,
    durable_task,
    effect,
)
from effectlog.store import commands as c
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock
from effectlog.testing.conformance.bench import Bench

__all__ = ["log", "store"]

DAY = 86_400
ONCE = Retry(max_attempts=1)
paid: list[str] = []
troubles: dict[str, type[Exception]] = {}
"""The error that each step raises, by the step's name."""


class Declined(Exception):
    pass


@pytest.fixture(autouse=True)
def _nothing_paid():
    paid.clear()
    troubles.clear()


def step(name: str) -> None:
    if name in troubles:
        raise troubles[name]


@effect(key="pay", in_doubt="hold", not_applied=ConnectionRefusedError, final=Declined)
async def pay(order: str) -> str:
    step("pay")
    paid.append(order)
    return "paid"


@durable_task(key="{order}", retry=ONCE)
async def sell(order: str) -> str:
    step("begin")
    await pay(order)
    step("end")
    return "sold"


@durable_task(retry=ONCE)
async def collect(order: str) -> None:
    await pay(order)


@durable_task(key="{order}", retry=ONCE)
async def delegate(order: str) -> None:
    child = collect.with_options(idempotency_key=current_attempt().run_id)  # Another run gets another child.
    await (await current_log().enqueue(child, order)).result()
    step("end")


@durable_task(on="default_purge.placed", retry=ONCE)
async def bill(order: str) -> str:
    return await pay(order)


@durable_task(on="default_purge.placed", retry=ONCE)
async def greet(order: str) -> str:
    raise ValueError(order)


async def sold_with(trouble):
    troubles.update(trouble)
    with suppress(RunFailed):
        await sell("A-1")
    troubles.clear()


@pytest.mark.parametrize(("trouble", "state"), [({}, "succeeded"), ({"end": ValueError}, "failed")])
async def test_a_repeat_of_a_paid_order_sends_nothing(log, trouble, state):
    await sold_with(trouble)
    assert await log.purge(0) == 1
    with pytest.raises(RunPurged, match="Catch RunPurged") as repeat:
        await sell("A-1")
    assert (repeat.value.state, paid) == (state, ["A-1"])


@pytest.mark.parametrize(
    "trouble", [{"begin": ValueError}, {"pay": ConnectionRefusedError}, {"pay": Declined}]
)
async def test_a_failed_order_that_applied_nothing_can_be_paid_after_its_purge(log, trouble):
    await sold_with(trouble)
    assert await log.purge(0) == 1
    assert (await sell("A-1"), paid) == ("sold", ["A-1"])


@pytest.mark.parametrize(("keep_keys", "is_free"), [(None, True), (DAY, False)])
async def test_only_keep_keys_keeps_the_key_of_a_run_that_was_cancelled_unstarted(log, keep_keys, is_free):
    await (await log.enqueue(sell, "A-1")).cancel()
    await log.purge(0, keep_keys=keep_keys)
    assert (await log.enqueue(sell, "A-1")).created is is_free


@pytest.mark.parametrize("child_goes", ["with it", "in an earlier purge", "by an erase"])
async def test_a_failed_run_whose_child_has_paid_keeps_its_key(log, child_goes):
    troubles["end"] = ValueError
    async with log.worker():
        await reached(await log.enqueue(delegate, "A-1"), "failed")
        if child_goes == "in an earlier purge":
            assert await log.purge(0, "succeeded") == 1
        elif child_goes == "by an erase":
            assert (await log.erase([run.id for run in await log.list_runs(task=collect)])).erased
        await log.purge(0)
        with pytest.raises(RunPurged):
            await delegate("A-1")
    assert paid == ["A-1"]


@pytest.mark.parametrize("first_request", ["stays unanswered", "succeeds late"])
async def test_a_refused_resend_does_not_prove_that_nothing_was_applied(log, first_request):
    bench = Bench(log.run_service.engine.store, None)

    async def refused_resend():
        run = bench.new_run()
        await bench.do(create := c.CreateRuns((run,), "task:sell", "A-1"))
        await bench.start(first := await bench.take(run.id))
        await bench.end(first, RunState.PENDING)
        await bench.start(second := await bench.take(run.id))
        await bench.finish(second, c.RequestOutcome.FINAL, answers_all=first_request == "succeeds late")
        await bench.end(second, RunState.FAILED)
        if first_request == "succeeds late":
            await bench.finish(first, c.RequestOutcome.COMPLETED, result=b"1")
        return create

    create = await log.run_service.engine.read(refused_resend())
    assert await log.purge(0) == 1
    (repeat,) = await log.run_service.engine.commit(create)
    assert not repeat.created


async def test_an_event_keeps_its_key_if_any_of_its_runs_has_paid(log):
    async with log.worker():
        for run in await log.emit("default_purge.placed", "A-1", idempotency_key="e"):
            await reached(run, "succeeded", "failed")
    assert [await log.purge(0, state) for state in ("failed", "succeeded")] == [1, 1]
    for run in await log.emit("default_purge.placed", "A-1", idempotency_key="e"):
        with pytest.raises(RunPurged):
            await run.result()
    assert paid == ["A-1"]


async def test_a_key_stays_for_400_days_after_the_purge_however_old_its_run_was(tmp_path):
    clock = MovableClock()
    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=clock)) as log:
        await sell("A-1")
        clock.advance(1000 * DAY)
        assert await log.purge(30 * DAY) == 1
        for days, is_free in (399, False), (2, True):
            clock.advance(days * DAY)
            await log.purge(30 * DAY)
            assert (await log.enqueue(sell, "A-1")).created is is_free


async def test_a_workers_retention_keeps_the_keys(log):
    await sell("A-1")
    async with log.worker(retention=0.01):
        await eventually(log.list_runs, lambda runs: not runs)
    with pytest.raises(RunPurged):
        await sell("A-1")
    assert paid == ["A-1"]


async def test_keep_keys_of_the_same_age_frees_the_keys(log):
    await sell("A-1")
    await log.purge(0, keep_keys=0)
    assert (await sell("A-1"), paid) == ("sold", ["A-1", "A-1"])


async def test_a_store_that_cannot_keep_keys_still_purges_and_warns_once():
    async with EffectLog(DictStore([Database()])) as log:
        await sell("A-1")
        with pytest.warns(EffectLogWarning, match="the same age as keep_keys=") as said:
            assert await log.purge(0) == 1
        await sell("A-2")
        async with log.worker(retention=0.01):
            await eventually(log.list_runs, lambda runs: not runs)
    assert [one.filename for one in said] == [__file__]


async def test_such_a_store_purges_quietly_once_the_age_is_confirmed():
    async with EffectLog(DictStore([Database()])) as log:
        await sell("A-1")
        assert await log.purge(DAY, keep_keys=DAY) == 0
        assert (await sell("A-1"), paid) == ("sold", ["A-1"])
        assert await log.purge(0, keep_keys=0) == 1
