"""Danger: ten thousand runs that may not send yet keep every other run from being executed, or fail."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.terminal import Terminal

from effectlog import (
    ConfigurationError,
    Destination,
    EffectLog,
    MarkKind,
    Rate,
    RunState,
    durable_task,
    effect,
)
from effectlog.store import commands as c
from effectlog.store.sqlite import SqliteStore

pytestmark = allows("no-key")

SLOW = Destination("slow", account="live", rate=Rate(1, per=30))
"""No second request is due before the test is over."""
sent: list[str] = []


@effect(key="slow:{who}", destination=SLOW)
async def slow(who: str) -> str:
    sent.append(who)
    return who


@durable_task
async def one(who: str) -> str:
    return await slow(who)


@durable_task
async def other() -> str:
    return "done"


async def test_who_waits_for_a_rate_holds_nothing(tmp_path: Path) -> None:
    terminal = Terminal(tmp_path)
    async with EffectLog(terminal.store) as log, log.worker(tasks=[one, other], concurrency=1):
        async with asyncio.timeout(20):
            runs = [await log.enqueue(one, f"{number}") for number in range(4)]
            assert await (await log.enqueue(other)).result() == "done"
            waiting = [run for run in await log.list_runs() if run.state is RunState.WAITING]
            assert len(waiting) == 3
            assert {(run.waiting.kind, run.waiting.key) for run in waiting if run.waiting} == {
                (MarkKind.RATE, "slow (live)")
            }
            ends = sorted(run.waiting.until for run in waiting if run.waiting and run.waiting.until)
            assert (ends[1] - ends[0]).total_seconds() == pytest.approx(30, abs=0.3), "they go on at once"
            listed = terminal.inside("limits")
            assert "slow (live)" in listed.out
            assert "one in 30 s" in listed.out
            assert (
                "waits for a slot: rate limit slow (live) until"
                in terminal.inside("runs", "--state", "waiting").out
            )
            for run in runs[1:]:
                await run.cancel()
            assert sent.count("1") == sent.count("2") == sent.count("3") == 0


TIGHT = Destination("tight", rate=Rate(10, per=1))


@effect(key="tight:{who}", destination=TIGHT)
async def tight(who: int) -> int:
    return who


@durable_task
async def fan_out() -> int:
    return sum(await asyncio.gather(*map(tight, range(15))))


@pytest.mark.slow
async def test_calls_beside_each_other_wait_in_place_and_none_fails(tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "runs.db") as log, log.worker(tasks=[fan_out]):
        begun = time.monotonic()
        run = await log.enqueue(fan_out)
        assert await run.result(timeout=20) == sum(range(15))
        assert time.monotonic() - begun > 1.3
        record = await run.record()
        assert len(record.attempts) == 1


class SlowAnswers(SqliteStore):
    """Answers the first *started* record late, as it seems to a process that was stopped meanwhile."""

    late = 1

    def _apply(self, connection: Any, commands: Sequence[c.Command]) -> list[c.Outcome]:
        outcomes = super()._apply(connection, commands)
        if self.late and any(type(command).__name__ == "StartEffect" for command in commands):
            self.late -= 1
            time.sleep(0.3)
        return outcomes


BRIEF = Destination("brief", rate=Rate(10, per=0.2))


@effect(key="brief", destination=BRIEF)
async def brief() -> None:
    sent.append("brief")


@durable_task
async def go_late() -> None:
    await brief()


async def test_what_was_granted_before_a_standstill_is_asked_for_again(tmp_path: Path) -> None:
    sent.clear()
    async with EffectLog(SlowAnswers(tmp_path / "runs.db")) as log, log.worker(tasks=[go_late]):
        run = await log.enqueue(go_late)
        await run.result(timeout=20)
        (effect_record,) = (await run.record()).effects
    assert sent == ["brief"]
    assert effect_record.requests == 1, "the request that was never made counts"


def test_rates_that_can_not_be_kept_are_refused() -> None:
    for wrong in ({"count": 0, "per": 1}, {"count": 1, "per": 0}, {"count": 1, "per": 1, "burst": 0}):
        with pytest.raises(ConfigurationError, match=r"Rate\("):
            Rate(**wrong)  # type: ignore[arg-type]
    for name in ("", "a\0b", "a" * 600):
        with pytest.raises(ConfigurationError, match="name"):
            Rate(1, per=1, name=name)
        with pytest.raises(ConfigurationError, match="name"):
            Destination("api", account=name or "\0")
    with pytest.raises(ConfigurationError, match="rate"):
        Destination("api", rate=100)  # type: ignore[arg-type]

    async def another() -> None: ...

    with pytest.raises(ConfigurationError, match=r"two rates for one limit, 'tight'"):
        effect(key="another", destination=TIGHT.replace(rate=Rate(20, per=1)))(another)
    effect(key="another", destination=TIGHT.replace(rate=Rate(20, per=1), account="eu"))(another)
