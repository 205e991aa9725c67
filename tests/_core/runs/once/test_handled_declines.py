"""Danger: a final error that a task has handled makes its next error count as final."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
from support.on_each_store import log, store
from support.providers import Providers, providers, send_async, task

from effectlog import EffectLog
from effectlog._base import error_info

__all__ = ["log", "providers", "store"]


def called(function: Any) -> Any:
    """Return a task that only calls the function."""

    async def call(name: str) -> str:
        return await function(name)

    return task(call, "caller", key="{name}")


@pytest.fixture(params=["an effect", "a task"])
def order(request: pytest.FixtureRequest) -> Any:
    by_card = called(send_async)
    wallet = send_async if request.param == "an effect" else called(send_async)

    async def check_out(_: str) -> str:
        try:
            return await by_card("card")
        except PermissionError:
            return await wallet("wallet")

    return called(called(called(check_out)))


async def test_the_next_call_pays_after_the_fallbacks_outage(
    log: EffectLog, providers: Providers, order: Any
) -> None:
    providers.errors = {"card": [PermissionError()], "wallet": [ConnectionRefusedError()]}
    with pytest.raises(ConnectionRefusedError) as failed:
        await order("A")
    assert "The effect had failed with:" not in failed.value.traceback  # Released builds look for this.
    assert await order("A") == "wallet"
    assert providers.requests == {"card": 1, "wallet": 2}


async def test_a_run_whose_error_an_earlier_build_stored_is_restarted_too(
    log: EffectLog, providers: Providers, order: Any
) -> None:
    providers.errors = {"card": [PermissionError()], "wallet": [ConnectionRefusedError()]}
    keeps_every_heading = mock.patch.object(error_info, "_ends_for_good", return_value=True, create=True)
    with keeps_every_heading, pytest.raises(ConnectionRefusedError):
        await order("A")
    assert await order("A") == "wallet"


@pytest.mark.parametrize("text", ["", "it failed with Code: 51"])
async def test_the_fallbacks_own_decline_stays_final(
    log: EffectLog, providers: Providers, order: Any, text: str
) -> None:
    providers.errors = {"card": [PermissionError()], "wallet": [PermissionError(text)]}
    with pytest.raises(PermissionError):
        await order("A")
    with pytest.raises(PermissionError) as again:
        await order("A")
    assert "is a replay" in again.value.__notes__[-1]
