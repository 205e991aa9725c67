"""Danger: a worker of one queue executes another queue's runs, or makes that queue lose work."""

from __future__ import annotations

from typing import Any

import pytest
from support.ghost import paused
from support.on_each_store import log
from support.polling import eventually

from effectlog import ConfigurationError, EffectLog, Retry, RunFailed, current_log, durable_task, effect
from effectlog._core.execution.undo import PREFIX

__all__ = ["log"]

pytestmark = pytest.mark.usefixtures("own_schedules")


@pytest.fixture(params=["sqlite", "postgresql"])
def store(request: pytest.FixtureRequest) -> str:
    return ":memory:" if request.param == "sqlite" else str(request.getfixturevalue("postgres_database"))


@effect(key="unsend")
async def unsend() -> None: ...


@effect(key="send", name="queues.send")
async def send() -> None: ...


@durable_task
async def plain() -> None: ...


@durable_task(queue="mail")
async def mail() -> None: ...


@durable_task(queue="mail")
async def alert(run_id: str, error: str) -> None: ...


@durable_task(queue="bulk", retry=Retry(max_crashes=1), on_dead=alert)
async def bulk() -> None:
    await send()


@durable_task(queue="mail")
async def parent() -> None:
    await plain.once("guest")
    await (await current_log().enqueue(bulk.with_options(idempotency_key="child"))).result()


async def workers_of(log: EffectLog, task: str) -> set[str]:
    """Wait until the task's one run has ended, and return the workers of its attempts."""

    async def ended_runs():
        return [run for run in await log.list_runs() if run.task == task and run.state.ended]

    runs = await eventually(ended_runs, timeout=30)
    return {attempt.worker for attempt in runs[0].attempts}


async def test_a_worker_serves_only_its_queues(log: EffectLog) -> None:
    cases: Any = [
        ({"queues": "mail"}, [mail]),
        ({"queues": ["bulk", "default"]}, [bulk, plain]),
        ({"queues": ["mail"], "tasks": [mail, bulk]}, [mail]),
        ({}, [mail, bulk, plain]),
    ]
    for options, served in cases:
        others = [await log.enqueue(task) for task in (mail, bulk, plain) if task not in served]
        async with log.worker(**options):
            for task in served:
                await (await log.enqueue(task)).result(30)
        assert [(await run.record()).state for run in others] == ["pending"] * len(others)


def test_a_sync_worker_follows_later_declarations() -> None:
    with EffectLog(":memory:") as log:
        with log.sync.worker(queues=["mail"]):
            other = log.sync.enqueue(durable_task(name="late bulk", queue="bulk")(lambda: 1))
            assert log.sync.enqueue(durable_task(name="late mail", queue="mail")(lambda: 2)).result(30) == 2
        assert other.record().state == "pending"


@pytest.mark.parametrize(
    ("options", "match"),
    [
        ({"queues": ["mail", "mial"]}, "the queue 'mial'; their queues: .*'bulk', .*'default', .*'mail'"),
        ({"queues": "default", "tasks": [mail]}, r"the queue 'default'; their queues: 'mail'\."),
        ({"queues": []}, "is empty"),
        ({"queues": [None]}, "give a string"),
    ],
)
def test_a_queue_without_tasks_is_refused(options: dict[str, Any], match: str) -> None:
    with pytest.raises(ConfigurationError, match=match):
        EffectLog(":memory:").worker(**options)


async def test_another_queues_schedule_and_subscription_stay(log: EffectLog) -> None:
    durable_task(name="yearly", queue="bulk", every="0 0 1 1 *")(lambda tick: tick)
    durable_task(name="listener", queue="bulk", on="queues.event")(lambda payload: payload)
    for queue in ("bulk", "mail"):
        async with log.worker(queues=queue):
            assert [one.task for one in await log.list_schedules()] == ["yearly"]
            engine = log.run_service.engine
            assert [one.task for one in await engine.read(engine.store.subscriptions("queues.event"))] == [
                "listener"
            ]


async def test_a_child_goes_to_its_queue_and_once_stays_with_its_caller(log: EffectLog) -> None:
    async with log.worker(queues="mail", name="m"), log.worker(queues="bulk", name="b"):
        await log.enqueue(parent)
        found = [await workers_of(log, task.spec.name) for task in (parent, plain, bulk)]
    assert found == [{"m"}, {"m"}, {"b"}]


async def test_a_takeover_by_another_queue_keeps_the_crash_limit_and_on_dead(log: EffectLog) -> None:
    run = await log.enqueue(bulk)
    await paused(log, run, task=bulk.spec.name, effect="queues.send")
    async with log.worker(queues="mail", name="m"):
        await eventually(run.record, lambda record: record.state != "running")
        async with log.worker(queues="bulk"):
            with pytest.raises(RunFailed):
                await run.result(30)
            assert await workers_of(log, alert.spec.name) == {"m"}


async def test_an_undo_is_in_its_tasks_queue(log: EffectLog) -> None:
    @effect(key="book", undo=unsend)
    async def book() -> None: ...

    @durable_task(queue="bulk", retry=Retry(max_attempts=1), on_failure="undo")
    async def trip() -> None:
        await book()
        raise KeyError

    async with log.worker(queues="default"), log.worker(queues="bulk", name="b"):
        await log.enqueue(trip)
        assert await workers_of(log, PREFIX + trip.spec.name) == {"b"}
