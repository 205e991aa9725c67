"""Danger: each call that resends keeps its caller waiting for the settle time, or one resends too early."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from support.moved_time import HOUR, MovedTime, clock, log
from support.on_each_store import store
from support.polling import eventually
from support.providers import Providers, current, providers, task

from effectlog import EffectLog, RunFailed, effect
from effectlog.destinations import IDEMPOTENT

__all__ = ["clock", "log", "providers", "store"]


@effect(key="charge", destination=IDEMPOTENT.replace(settle=HOUR))
def charge() -> None:
    current.request("bank")


def pay(card: str = "visa") -> None:
    charge()


async def waits_or_ends(log: EffectLog, call: asyncio.Task[Any]) -> Any:
    """Return the run, once it is parked or the call has ended."""
    (run,) = await eventually(log.list_runs, lambda runs: call.done() or runs[0].state == "waiting")
    return run


@pytest.mark.parametrize("options", [{}, {"ignore": "card"}], ids=["caller", "ignore"])
async def test_a_call_after_the_settle_time_resends_at_once(
    log: EffectLog, clock: MovedTime, providers: Providers, options: Any
) -> None:
    providers.errors["bank"], pays = [TimeoutError()] * 3, task(pay, "caller", key="order", **options)
    for requests in (1, 2, 3):
        call = asyncio.create_task(log.run(pays))
        await eventually(log.list_runs)
        await waits_or_ends(log, call)
        call.cancel()
        (error,) = await asyncio.gather(call, return_exceptions=True)
        assert (isinstance(error, RunFailed), providers.requests["bank"]) == (True, requests)
        clock.advance(HOUR)


async def test_an_earlier_call_waits_only_for_the_rest(
    log: EffectLog, clock: MovedTime, providers: Providers
) -> None:
    providers.errors["bank"], pays = [TimeoutError()], task(pay, "caller", key="order")
    with pytest.raises(RunFailed):
        await log.run(pays)
    clock.advance(0.75 * HOUR)
    call = asyncio.create_task(log.run(pays))
    left = (await waits_or_ends(log, call)).due_at.timestamp() - clock.wall()
    assert (left, providers.requests["bank"]) == (pytest.approx(0.25 * HOUR, abs=120), 1)
    clock.advance(0.3 * HOUR)
    await eventually(call.done)
    assert (await call, providers.requests["bank"]) == (None, 2)
