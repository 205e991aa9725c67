"""Danger: an answer of the store comes late, and its owner trusts a lease that others see as ended."""

import asyncio
import time
from pathlib import Path

import pytest
from support.failing_store import FailingAwaited, FailingStore, holds
from support.new_store import new_store

from effectlog import ConfigurationError, EffectLog, durable_task
from effectlog._core.attempt.lease import trusted_until
from effectlog._core.context import attempt_or_none

LEASE = 30.0


@durable_task(name="tells how long it trusts its lease")
async def trusts() -> tuple[float, float]:
    attempt = attempt_or_none()
    claimed = attempt.lease.until
    attempt.lease.owner.beat()
    while attempt.lease.until == claimed:
        await asyncio.sleep(0.001)
    return claimed, attempt.lease.until


@pytest.mark.parametrize("kind", [FailingStore, FailingAwaited], ids=["thread", "loop"])
@pytest.mark.parametrize("where", ["worker", "log.run"])
async def test_a_lease_counts_from_its_request_and_not_from_the_answer(
    tmp_path: Path, kind: type[FailingStore], where: str
) -> None:
    store, arrived = kind(new_store(tmp_path)), {}

    def note(commands) -> None:
        for name in ("Claim", "Renew"):
            if holds(commands, name):
                arrived.setdefault(name, time.monotonic())

    store.fail = note
    async with EffectLog(store, lease=LEASE, check_store=False) as log:
        if where == "worker":
            run = await log.enqueue(trusts)
            async with log.worker():
                claimed, renewed = await run.result(20)
        else:
            claimed, renewed = await log.run(trusts)
    assert claimed <= trusted_until(arrived["Claim"], LEASE)
    assert claimed < renewed <= trusted_until(arrived["Renew"], LEASE)


@pytest.mark.parametrize("lease", [0.05, 2.0, 30.0, 3600.0])
def test_an_owner_stops_trusting_its_lease_shortly_before_it_ends(lease: float) -> None:
    assert 100 + 0.89 * lease < trusted_until(100.0, lease) < 100 + lease


def test_a_heartbeat_must_leave_time_for_a_second_renewal(tmp_path: Path) -> None:
    EffectLog(tmp_path / "runs.db", lease=10, heartbeat=5)
    with pytest.raises(ConfigurationError, match=r"heartbeat=5\.1"):
        EffectLog(tmp_path / "runs.db", lease=10, heartbeat=5.1)
