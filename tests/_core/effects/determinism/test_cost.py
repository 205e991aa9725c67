"""Danger: each wake-up of a long run reads every declared effect once for each of its records."""

import pytest

from effectlog import EffectLog, Retry, current_attempt, durable_task, effect
from effectlog._core.decorators import registry


@effect(key="line:{number}")
async def book_line(number: int) -> None: ...


@durable_task(retry=Retry(delay=0.0, jitter=0.0))
async def book_all(count: int) -> None:
    for number in range(count):
        await book_line(number)
    if current_attempt().number == 1:
        raise RuntimeError("once")


async def test_a_replay_looks_up_a_name_as_often_for_many_records_as_for_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    names, look_up, counts = [], registry._all_named, []
    monkeypatch.setattr(registry, "_all_named", lambda name: names.append(name) or look_up(name))
    async with EffectLog(":memory:") as log:
        for count in 1, 30:
            await log.run(book_all, count)
            counts.append(len(names))
            names.clear()
    assert counts[0] == counts[1] > 0
