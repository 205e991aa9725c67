"""Danger: a provider's webhook brings back the key that it was sent, and nobody finds the payment by that; or
what it decides is kept although the rest of its transaction was not."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

import pytest
from support.callers import transaction
from support.polling import eventually

from effectlog import (
    Applied,
    ConfigurationError,
    EffectLog,
    NotApplied,
    NotInDoubt,
    Retry,
    Run,
    RunRecord,
    Unknown,
    durable_task,
    effect,
    operation_id,
)

Until = Callable[..., Awaitable[RunRecord]]

sent: list[str] = []


@effect(key="pay", in_doubt="hold", name="webhook.pay")
async def pay(gate: str) -> str:
    sent.append(operation_id())
    if gate == "answers late":
        await asyncio.sleep(600)
    raise ConnectionError("no answer")


@durable_task(name="webhook.buy")
async def buy(gate: str) -> str:
    return await pay(gate)


@effect(key="pay", in_doubt=lambda: Unknown(retry_after=3600), name="webhook.ask")
async def pay_and_ask() -> str:
    return await pay.__wrapped__("loses")


@durable_task(name="webhook.wait", retry=Retry(delay=0))
async def wait_for_answer() -> str:
    return await pay_and_ask()


@durable_task(name="webhook.linger")
async def linger() -> str:
    """Goes on for long although its payment is in doubt."""
    with contextlib.suppress(ConnectionError):
        await pay("loses")
    await asyncio.sleep(600)
    return "never"


@pytest.fixture(autouse=True)
def _nothing_sent() -> None:
    sent.clear()


async def held(log: EffectLog, until: Until) -> Run[str]:
    run = await log.enqueue(buy, "loses")
    await until(run, "held")
    return run


async def test_the_operation_id_alone_names_a_doubt(each_store: str, until: Until) -> None:
    async with EffectLog(each_store) as log, log.worker():
        run, another = await held(log, until), await held(log, until)
        await log.resolve(operation_id=sent[0], answer=Applied("ch_1"), by="webhook", evidence="evt_1")
        assert await run.result(20) == "ch_1"
        (effect,) = (await run.record()).effects
        assert (effect.resolved_by, effect.evidence) == ("webhook", "evt_1")
        assert (await another.record()).state == "held"
        await asyncio.to_thread(log.sync.resolve, operation_id=sent[1], answer=Applied("ch_2"), by="webhook")
        assert await another.result(20) == "ch_2"


async def test_an_early_or_late_resolve_raises_not_in_doubt_with_the_reason(
    log: EffectLog, until: Until
) -> None:
    async with log.worker() as worker:
        run = await log.enqueue(buy, "answers late")
        await eventually(lambda: sent)
        with pytest.raises(NotInDoubt) as early:
            await log.resolve(operation_id=sent[0], answer=Applied("ch_1"), by="webhook")
        assert (early.value.reason, early.value.state, early.value.run_id) == (
            "being executed",
            "started",
            run.id,
        )
        await worker.release()
        await log.resolve(operation_id=sent[0], answer=Applied("ch_1"), by="webhook")
    for unknown in (sent[0], "no operation of ours", "\0"):
        with pytest.raises(NotInDoubt) as late:
            await log.resolve(operation_id=unknown, answer=Applied("ch_1"), by="webhook")
        assert late.value.reason == "settled"


async def test_resolve_refuses_incomplete_or_conflicting_arguments(log: EffectLog) -> None:
    for named in ({}, {"run_id": "r"}, {"run_id": "r", "effect_key": "k", "operation_id": "o"}):
        with pytest.raises(ConfigurationError, match="operation_id= alone"):
            await log.resolve(**named, answer=NotApplied(), by="ann")  # type: ignore[arg-type]
    with pytest.raises(ConfigurationError, match="Applied"):
        await log.resolve("r", "k", by="ann")


async def test_a_resolve_in_a_transaction_takes_effect_only_on_commit(each_store: str, until: Until) -> None:
    async with EffectLog(each_store) as log, log.worker():
        run = await held(log, until)
        async with transaction(each_store, commit=False) as connection:
            await log.within(connection).resolve(operation_id=sent[0], answer=Applied("ch_1"), by="webhook")
        assert (await run.record()).state == "held"
        async with transaction(each_store, commit=True) as connection:
            await log.within(connection).resolve(run.id, "pay", Applied("ch_2"), by="webhook")
            assert (await run.record()).state == "held", "nobody sees it before the commit"
        assert await run.result(20) == "ch_2"


async def test_a_resolve_in_a_transaction_wakes_a_run_parked_between_look_ups(
    each_store: str, until: Until
) -> None:
    async with EffectLog(each_store) as log, log.worker():
        run = await log.enqueue(wait_for_answer)
        await until(run, "waiting")
        async with transaction(each_store, commit=True) as connection:
            await log.within(connection).resolve(operation_id=sent[0], answer=Applied("ch_1"), by="webhook")
        assert await run.result(20) == "ch_1"
    assert len(sent) == 1


async def test_a_resolve_in_a_transaction_refuses_a_running_run_and_locks_no_row(each_store: str) -> None:
    """Or its heartbeats would stop for as long as the caller takes to commit."""
    async with EffectLog(each_store) as log, log.worker() as worker:
        run = await log.enqueue(linger)
        await eventually(log.list_doubts, timeout=20)
        async with transaction(each_store, commit=True) as connection:
            with pytest.raises(NotInDoubt) as refused:
                await log.within(connection).resolve(operation_id=sent[0], answer=Applied("c"), by="webhook")
            assert refused.value.reason == "being executed"
            if each_store.startswith("postgres"):
                await log.resolve(run.id, "pay", Applied("ch_1"), by="ann")  # Somebody else gets at the row.
        await worker.release()
