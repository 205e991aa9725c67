"""Danger: a run waits for weeks for another one that waits for a person, and nothing says so; a tree of runs
is cancelled in part; or who mends a child is sent from it to its parent and back.
"""

from __future__ import annotations

import asyncio
import dataclasses

import pytest
from support.polling import eventually

from effectlog import Retry, RunFailed, RunState, current_log, durable_task, effect, join


@effect(key="charge:{number}", in_doubt="hold")
async def charge(number: int) -> int:
    raise ConnectionError("no answer")


@durable_task(name="a held child", retry=Retry(max_attempts=1))
async def charge_order(number: int) -> int:
    return await charge(number) if number == 7 else await leaf(number)


async def leaf(number: int) -> int:
    await current_log().enqueue(idle.with_options(idempotency_key=f"idle:{number}", delay=3600.0))
    await asyncio.sleep(0)
    return number


@durable_task(name="idle below a child")
async def idle() -> None:
    """It is not due before the test is over."""


@durable_task(name="the parent of a held child")
async def charge_orders() -> list[int]:
    tasks = [charge_order.with_options(idempotency_key=f"charge:{number}") for number in (7, 8)]
    return await join(
        [await current_log().enqueue(task, number) for task, number in zip(tasks, (7, 8), strict=True)]
    )


@pytest.fixture(params=["sqlite", "postgresql"])
def there(terminal, request):
    if request.param == "sqlite":
        return terminal
    return dataclasses.replace(terminal, url=request.getfixturevalue("postgres_database"))


async def test_the_parent_names_the_doubt_that_it_waits_for_and_the_whole_tree_is_cancelled(there):
    async with there.log() as log:
        async with log.worker():
            run = await log.enqueue(charge_orders)
            async with asyncio.timeout(20):
                held = await eventually(lambda: log.list_runs(state=RunState.HELD))
                await eventually(run.record, lambda record: record.state is RunState.WAITING)
                # The parent can park before the worker claims the other child, and a drain claims nothing.
                await (await log.find_run(charge_order, "charge:8")).result()
        told = f"1 of 2 runs; charge:7 of run {held[0].id} (charge:7) is in doubt"
        assert f"waits for {told}" in there.inside("runs", "--state", "waiting").out
        assert told in there.inside("show", run.id).out
        assert held[0].id in there.inside("show", run.id, "--json").json["waiting"]["run_ids"]

        tree = there.inside("show", run.id, "--tree").out.splitlines()
        assert [line.split("  ")[0].count("· ") for line in tree[1:]] == [0, 1, 1, 2] or [
            line.split("  ")[0].count("· ") for line in tree[1:]
        ] == [0, 1, 2, 1]
        assert {one["parent_id"] for one in there.inside("show", run.id, "--tree", "--json").json} >= {
            None,
            run.id,
        }

        cancelled = there.inside("cancel", run.id, "--tree")
        assert (
            cancelled.out.strip() == f"run {run.id} and its descendants: 3 runs cancelled, 1 had ended before"
        )
        assert not await log.list_runs(state=RunState.PENDING)


broken = {"leaf"}


@durable_task(name="a child to be mended", retry=Retry(max_attempts=1))
async def mended() -> str:
    if "leaf" in broken:
        raise ValueError("run 00000000-0000-0000-0000-000000000000 failed with x: a text that names a run")
    return "done"


@durable_task(name="the parent of one to be mended")
async def waits_for_mended() -> str:
    return await (await current_log().enqueue(mended.with_options(idempotency_key="leaf"))).result()


@effect(key="refund")
async def refund() -> str:
    return "refunded"


@durable_task(name="the grandparent of one to be mended")
async def waits_for_parent(refunds: bool) -> str:
    parent = await current_log().enqueue(waits_for_mended.with_options(idempotency_key=f"parent:{refunds}"))
    try:
        return await parent.result()
    except RunFailed:
        if refunds:
            await refund()
        raise


async def test_one_command_mends_a_failed_child_with_those_that_waited_for_it(there):
    broken.add("leaf")
    async with there.log() as log, log.worker():
        runs = [await log.enqueue(waits_for_parent, refunds) for refunds in (False, True)]
        for run in runs:
            with pytest.raises(RunFailed):
                await run.result(20)
        healing, acted = runs
        parent = await log.find_run(waits_for_mended, "parent:False")
        leaf = await log.find_run(mended, "leaf")
        command = there.inside("show", healing.id).out.splitlines()[-1].split()
        assert command[:5] == ["effectlog", "retry", leaf.id, parent.id, healing.id]
        broken.clear()
        assert there.inside(*command[1:5]).code == 0
        assert await healing.result(20) == "done"
        shown = there.inside("show", acted.id).out
        assert "effectlog retry" not in shown.splitlines()[-1]
        assert "so finish the rest by hand" in shown
