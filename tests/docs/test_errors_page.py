"""Danger: the page's fail-over gives up in an outage, or pays twice once a provider has forgotten the key."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from support.down_provider import Provider, provider
from support.manual import read_page
from support.moved_time import HOUR, MINUTE, MovedTime, clock, log
from support.snippets import code_blocks

from effectlog import EffectLog

__all__ = ["clock", "log", "provider"]

pytestmark = pytest.mark.usefixtures("own_schedules")
(FAIL_OVER,) = (one for one in code_blocks(read_page("reference/errors.md"), "python") if "A is down" in one)


@pytest.fixture
def store(tmp_path: Path) -> str:
    return str(tmp_path / "shop.db")


@pytest.fixture
def pay(provider: Provider) -> Any:
    """The page's task. One server is both providers and the mail service, so they are down together."""
    page: dict[str, Any] = {"__name__": __name__}
    exec(FAIL_OVER.partition("\nwith EffectLog")[0], page)
    page["request"] = lambda to, key=None: provider.call("POST", to, key)
    return page["pay"]


@pytest.mark.parametrize("outage", ["refused", "503", "timeouts"])
async def test_the_pages_fail_over_pays_once_after_ten_minutes_of_outage(
    outage: str, pay: Any, provider: Provider, clock: MovedTime, log: EffectLog
) -> None:
    provider.go_down(outage, 10 * MINUTE)
    async with log.worker():
        run = await log.enqueue(pay, "A-42")
        await clock.work(log, step=2 * MINUTE)
    assert ((await run.record()).state, provider.applied) == ("succeeded", {"a": 1, "receipt": 1})


async def test_the_pages_fail_over_is_held_once_the_provider_has_forgotten_the_key(
    pay: Any, provider: Provider, clock: MovedTime, log: EffectLog
) -> None:
    provider.go_down("timeouts", 29 * HOUR)
    async with log.worker():
        run = await log.enqueue(pay, "A-42")
        await clock.work(log, step=30 * HOUR)
    assert ((await run.record()).state, list(provider.requests)) == ("held", ["a"])
    assert len(provider.requests["a"]) == 1
