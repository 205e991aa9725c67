"""Danger: what a body reads anew in every attempt (the time, a random value) sends it down another branch."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

from effectlog import (
    ConfigurationError,
    EffectLog,
    Retry,
    RunFailed,
    current_attempt,
    durable_task,
    effect,
    fact,
)

counter = itertools.count()


@effect(key="use:{value}")
async def use(value: int) -> int:
    return value


@durable_task(name="reads a fact", retry=Retry(max_attempts=3, delay=0.0))
async def reads_a_fact(failing: list[bool]) -> int:
    value = fact("value", lambda: next(counter))
    await use(value)
    if failing[0] and current_attempt().number == 1:
        raise ValueError("once more")
    return value


@durable_task(name="reads a fact in a thread", retry=Retry(max_attempts=3, delay=0.0))
def reads_a_fact_in_a_thread() -> list[int]:
    value = fact("value", lambda: next(counter))
    again = next(counter)
    if again - value < 3:
        raise ValueError("once more")
    return [value, again]


async def test_every_attempt_sees_the_first_value(log: EffectLog) -> None:
    value, again = await log.run(reads_a_fact_in_a_thread)
    assert again > value
    (stored,) = await log.list_runs()
    record = await (await log.get_run(stored.id)).record()
    assert len(record.attempts) > 1
    assert [mark.value for mark in record.marks] == [value]


async def test_a_fact_is_recorded_before_what_follows_from_it(log: EffectLog) -> None:
    assert await log.run(reads_a_fact, [True]) >= 0
    (stored,) = await log.list_runs()
    record = await (await log.get_run(stored.id)).record()
    assert [effect.requests for effect in record.effects] == [1]
    assert len(record.attempts) == 2
    assert record.marks[0].at <= record.effects[0].started_at


async def test_an_async_repeated_keyless_or_in_effect_fact_is_refused(tmp_path: Path) -> None:
    async def asks() -> int:
        return 1

    @effect(key="inner")
    async def inner() -> int:
        return fact("inside", lambda: 1)

    @durable_task(name="misuses", retry=Retry(max_attempts=1))
    async def misuses(what: str) -> None:
        if what == "awaitable":
            fact("asks", asks)
        elif what == "twice":
            fact("same", lambda: 1)
            fact("same", lambda: 2)
        else:
            await inner()

    says = {"awaitable": "make it an effect", "twice": "was used before", "effect": "inside an effect"}
    async with EffectLog(tmp_path / "runs.db") as log:
        for what, message in says.items():
            with pytest.raises(RunFailed, match=message):
                await log.run(misuses, what)
    assert fact("outside", lambda: 3) == 3
    with pytest.raises(ConfigurationError, match="its key must be a string"):
        fact("", lambda: 1)
