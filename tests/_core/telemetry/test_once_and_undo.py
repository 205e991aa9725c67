"""Danger: whoever follows one order through its trace loses it at a question, a shared run or an undo."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

import pytest
from support.on_each_store import asked, reached

from effectlog import EffectLog, Retry, RunFailed, durable_task, effect
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

if TYPE_CHECKING:
    from support.telemetry_seen import Seen


@effect(key="refund", name="refund")
async def refund(charge: str) -> None: ...


@effect(key="charge", name="charge", approval="Charge?", undo=refund)
async def charge() -> str:
    return "ch_1"


@durable_task(name="traced voucher")
async def voucher() -> str:
    return "V-1"


@durable_task(name="traced purchase", on_failure="undo", retry=Retry(max_attempts=1))
async def purchase() -> None:
    await charge()
    await voucher.once("known")
    await voucher.once("new")
    raise LookupError("sold out")


async def test_one_trace_has_a_question_of_yesterday_a_joined_run_and_an_undo(store: str, seen: Seen) -> None:
    clock = MovableClock()
    async with EffectLog(SqliteStore(store, clock=clock)) as log, log.worker():
        await voucher.once("known")
        run = await log.enqueue(purchase)
        await asked(run)
        clock.advance(timedelta(days=1))
        await log.approve(run.id, "charge", by="ann")
        await reached(run, "failed")
        await (await run.undo(by="ann")).result(20)
    assert seen.tree() == [
        "enqueue traced voucher PRODUCER",
        "  attempt traced voucher CONSUMER",
        "enqueue traced purchase PRODUCER",
        "  attempt traced purchase CONSUMER",
        "  attempt traced purchase CONSUMER ERROR",
        "    effect charge CLIENT",
        "    enqueue traced voucher PRODUCER",
        "    enqueue traced voucher PRODUCER",
        "      attempt traced voucher CONSUMER",
        "    attempt undo:traced purchase CONSUMER",
        "      effect refund CLIENT",
        "approve charge INTERNAL",
        "undo INTERNAL",
    ]
    assert ("approved", "approve charge") in seen.links(seen.named("attempt traced purchase")[1])
    first, joining, _ = seen.named("enqueue traced voucher")
    assert seen.links(joining) == [("joined", "enqueue traced voucher")]
    assert joining.links[0].context.span_id == first.context.span_id
    assert seen.links(seen.one("attempt undo:traced purchase")) == [("enqueue", "attempt traced purchase")]


async def test_a_requested_undo_is_in_the_runs_trace_and_links_to_the_request(store: str, seen: Seen) -> None:
    @durable_task(name="traced failure", retry=Retry(max_attempts=1))
    async def fails() -> None:
        raise LookupError

    async with EffectLog(store) as log:
        with pytest.raises(RunFailed) as failed:
            await log.run(fails)
        async with log.worker():
            await (await (await log.get_run(failed.value.run_id)).undo(by="ann")).result(20)
    undoing = seen.one("attempt undo:traced failure")
    assert seen.parent_of(undoing) == "attempt traced failure"
    assert ("undo", "undo") in seen.links(undoing)
    assert ("attempt", "attempt traced failure") in seen.links(seen.one("undo"))
