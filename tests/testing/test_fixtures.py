"""A project that installs effectlog gets the fixtures without importing anything, and an open log that
works."""

from __future__ import annotations

import asyncio

import pytest

from effectlog import EffectLog, Retry, RunFailed, durable_task, effect, operation_id
from effectlog.testing.destinations import send


@effect(key="post:{name}")
def post(name: str, url: str) -> object:
    return send(url, {"operation": name}, key=operation_id())["operation"]


@durable_task
def poster(name: str, url: str) -> object:
    return post(name, url)


def test_a_log_in_a_sync_test(effect_log, counting_destination) -> None:
    destination = counting_destination("replay")
    assert effect_log.sync.run(poster, "a", destination.url) == "a"
    assert (len(destination.requests()), len(destination.effects())) == (1, 1)


async def test_a_log_in_an_async_test(effect_log, counting_destination) -> None:
    destination = counting_destination()
    async with effect_log.worker():
        run = await effect_log.enqueue(poster, "b", destination.url)
        assert await run.result(10) == "b"
    assert await asyncio.to_thread(destination.effects)


def test_a_clock_that_moves(movable_clock) -> None:
    before = movable_clock.wall()
    movable_clock.advance(90)
    assert movable_clock.wall() == before + 90


def test_the_matrix_as_a_fixture(crash_matrix, counting_destination) -> None:
    destination = counting_destination("replay")
    crash_matrix(poster, "c", destination.url, faults=("crash",)).raise_if_unsafe()
    assert len(destination.requests()) > len(destination.effects())


# Danger: a captured log line holds the traceback of a task that a test declared, and the next one can't
# have its name.


async def fail_a_task_of_ones_own(log: EffectLog) -> None:
    @durable_task(name="captured.own", retry=Retry(max_attempts=1))
    async def own() -> None:
        raise ValueError(f"as it must, in {own}")

    async with log.worker():
        with pytest.raises(RunFailed):
            await (await log.enqueue(own)).result(timeout=20)


async def test_the_same_test_declares_it_twice(
    effect_log: EffectLog, caplog: pytest.LogCaptureFixture
) -> None:
    for number in (1, 2):
        await fail_a_task_of_ones_own(effect_log)
        failed = [record for record in caplog.records if "is a dead letter" in record.getMessage()]
        assert len(failed) == number
        assert "as it must" in str(failed[-1].exc_text)
