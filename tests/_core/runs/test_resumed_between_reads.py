"""Danger: a run is resumed just after its caller saw it stop, and the caller waits for a worker."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from support.ghost import paused
from support.on_each_store import log, store
from support.providers import Providers, current, providers

from effectlog import Applied, EffectLog, Retry, RunFailed, RunState, durable_task, effect
from effectlog._core.runs.run_here import RunHere

__all__ = ["log", "providers", "store"]


@effect(key="send", name="resumed.charge", in_doubt="hold", not_applied=ConnectionRefusedError)
async def charge() -> str:
    return current.request("bank")


@durable_task(key="order", name="resumed.pay", retry=Retry(max_attempts=1))
async def pay() -> str:
    return await charge()


async def call_with(resume: Callable[[], Awaitable[object]], after: RunState) -> str:
    """Call the task, and resume its run as soon as the call has seen this state."""
    finish = RunHere._finish

    async def finish_and_resume(*args: object) -> RunState:
        if (state := await finish(*args)) is after:
            await resume()
        return state

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RunHere, "_finish", finish_and_resume)
        return await asyncio.wait_for(pay(), 20)


async def test_a_caller_finishes_a_run_that_a_late_result_has_resumed(
    log: EffectLog, providers: Providers
) -> None:
    ghost = await paused(log, await log.enqueue(pay), task="resumed.pay", effect="resumed.charge")
    assert await call_with(lambda: ghost.complete("send", "late"), RunState.HELD) == "late"
    assert not providers.requests


async def test_a_caller_finishes_a_run_that_an_operator_has_resolved(
    log: EffectLog, providers: Providers
) -> None:
    providers.errors["bank"] = [TimeoutError()]
    run = await log.enqueue(pay)
    assert (
        await call_with(lambda: log.resolve(run.id, "send", Applied("ch"), by="Ada"), RunState.HELD) == "ch"
    )


async def test_a_caller_finishes_a_failed_run_that_is_retried(log: EffectLog, providers: Providers) -> None:
    providers.down("bank")
    run = await log.enqueue(pay)
    with pytest.raises(RunFailed):
        await pay()
    assert await call_with(run.retry, RunState.FAILED) == "bank"


async def test_a_caller_finishes_a_cancelled_run_that_is_retried(
    log: EffectLog, providers: Providers
) -> None:
    run = await log.enqueue(pay)
    await run.cancel()
    assert await call_with(run.retry, RunState.CANCELLED) == "bank"
