"""Danger: each wake-up writes for every earlier child, or a replay hides what the store would have said."""

from __future__ import annotations

import asyncio
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from support.on_each_store import reached

from effectlog import (
    EffectLog,
    IdempotencyConflict,
    LeaseLost,
    Retry,
    Run,
    RunCancelling,
    RunFailed,
    RunPurged,
    current_attempt,
    current_log,
    durable_task,
    effect,
)
from effectlog.store.commands import CancelRun

ONCE = Retry(max_attempts=1)
sent: list[str] = []


@pytest.fixture(autouse=True)
def _nothing_sent() -> None:
    sent.clear()


@effect(key="send:{what}")
async def send(what: str) -> None:
    sent.append(what)


@durable_task(name="a replayed part", key="part:{number}", retry=ONCE)
async def part(number: int, size: int = 1) -> int:
    return number * size


@durable_task(name="parts in turn")
async def in_turn(count: int) -> list[int]:
    return [await (await current_log().enqueue(part, number)).result() for number in range(count)]


@durable_task(name="parts in turn, sync")
def in_turn_sync(count: int) -> list[int]:
    return [current_log().sync.enqueue(part, number).result() for number in range(count)]


@durable_task(name="parts in batches")
async def in_batches(count: int) -> list[int]:
    return [await (await current_log().enqueue_many(part, [(n,)]))[0].result() for n in range(count)]


@pytest.mark.parametrize("parent", [in_turn, in_turn_sync, in_batches], ids=["async", "sync", "many"])
async def test_a_child_costs_one_enqueue_and_two_looks_however_often_its_parent_wakes(
    log: EffectLog, parent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, count, writes, looks = log.run_service.engine, 6, [], Counter[str]()
    run = await log.enqueue(parent, count)
    submit, ends = engine.submit_runs, engine.store.ends
    monkeypatch.setattr(engine, "submit_runs", lambda *new, **how: writes.append(new) or submit(*new, **how))
    monkeypatch.setattr(engine.store, "ends", lambda run_ids: looks.update(run_ids) or ends(run_ids))
    async with log.worker(concurrency=1):
        assert await run.result(30) == list(range(count))
    assert len((await run.record()).attempts) == count + 1
    assert len(writes) == count
    assert {looks[child.id] for child in await log.list_runs(parent_id=run.id)} == {2}


@durable_task(name="parts in turn, one level down")
async def nested(count: int) -> list[int]:
    return await (await current_log().enqueue(in_turn.with_options(idempotency_key="below"), count)).result()


async def test_a_replayed_wait_does_not_read_the_ancestors(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, count, read = log.run_service.engine.store, 6, []
    monkeypatch.setattr(store, "summary", lambda one, real=store.summary: read.append(one) or real(one))
    async with log.worker(concurrency=1):
        run = await log.enqueue(nested, count)
        assert await run.result(30) == list(range(count))
    assert read.count(run.id) <= 2 * count  # Each wait reads them before its park, and after it.


class Paused:
    """A parent whose second attempt has read its child, and waits until the test lets it go on."""

    def __init__(self, then: Callable[[], Awaitable[Any]]) -> None:
        self.waits, self.go, self.over = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self.raised: BaseException | None = None

        @durable_task(name=f"paused {uuid.uuid4()}", retry=ONCE)
        async def parent() -> Any:
            if current_attempt().number == 1:
                await (await current_log().enqueue(part, 0)).result()
            self.waits.set()
            await self.go.wait()
            try:
                return await then()
            except BaseException as error:
                self.raised = error
                raise
            finally:
                self.over.set()

        self.task = parent

    async def start(self, log: EffectLog) -> Run[Any]:
        run = await log.enqueue(self.task)
        await asyncio.wait_for(self.waits.wait(), 30)
        return run

    async def finish(self) -> None:
        self.go.set()
        await asyncio.wait_for(self.over.wait(), 30)


@pytest.mark.parametrize("step", ["effect", "child"])
@pytest.mark.parametrize("what", ["cancelled", "lost", "lost and purged"])
async def test_nothing_new_follows_a_replay_once_the_run_is_taken_away(
    log: EffectLog, store: str, what: str, step: str
) -> None:
    replays: list[bool] = []

    async def then() -> None:
        replays.append(not (await log.enqueue(part, 0)).created)
        await (send("new") if step == "effect" else log.enqueue(part, 1))

    paused = Paused(then)
    async with EffectLog(store) as other, log.worker(concurrency=1):
        run = await other.get_run((await paused.start(log)).id)
        # By way of the store alone, so that the attempt does not know of it.
        await other.run_service.engine.commit(CancelRun(run.id, force=what != "cancelled"))
        if what == "lost and purged":
            assert await other.purge(0, "succeeded") == 1
        await paused.finish()
        await reached(run, "cancelled")
        assert len(await log.list_runs(parent_id=run.id)) == (0 if what == "lost and purged" else 1)
    assert replays == [True]
    assert type(paused.raised) is (RunCancelling if what == "cancelled" else LeaseLost)
    assert sent == []


async def test_no_purge_or_erase_takes_a_child_that_an_attempt_may_replay(log: EffectLog) -> None:
    async def then() -> str:
        return str((await (await log.enqueue(part, 0)).record()).state)

    paused = Paused(then)
    async with log.worker(concurrency=1):
        run = await paused.start(log)
        (child,) = await log.list_runs(parent_id=run.id)
        assert await log.purge(0, keep_keys=0) == 0
        with pytest.warns(UserWarning, match=child.id):
            assert (await log.erase([child.id])).erased == ()
        await paused.finish()
        assert await run.result(30) == "succeeded"


@pytest.mark.parametrize("keep_keys", [None, 0], ids=["kept key", "freed key"])
async def test_a_child_that_was_purged_between_attempts_is_not_replayed(
    log: EffectLog, keep_keys: int | None
) -> None:
    @durable_task(name=f"retried after a purge {keep_keys}", retry=ONCE)
    async def parent() -> None:
        child = await log.enqueue(part, 0)
        if current_attempt().number == 1:
            raise RuntimeError("until it is retried")
        await child.result()
        await send("new")

    async with log.worker():
        await reached(run := await log.enqueue(parent), "failed")
        await reached(first := await log.find_run(part, "part:0"), "succeeded")
        assert await log.purge(0, "succeeded", keep_keys=keep_keys) == 1
        await run.retry()
        if keep_keys == 0:
            await run.result(30)
            assert await log.find_run(part, "part:0") != first
        else:
            with pytest.raises(RunFailed, match=RunPurged.__name__):
                await run.result(30)
            assert sent == []


async def test_a_run_of_another_caller_is_looked_up_at_each_enqueue(log: EffectLog) -> None:
    async def then() -> bool:
        await log.enqueue(part, 0)
        return (await log.enqueue(part, 7)).created

    paused = Paused(then)
    async with log.worker(concurrency=1):
        await (await log.enqueue(part, 7)).result(30)
        run = await paused.start(log)
        assert await log.purge(0, keep_keys=0) == 1
        await paused.finish()
        assert await run.result(30) is True


@pytest.mark.parametrize("many", [False, True], ids=["enqueue", "enqueue_many"])
async def test_a_replay_with_changed_arguments_conflicts(log: EffectLog, many: bool) -> None:
    async def then() -> list[str]:
        with pytest.raises(IdempotencyConflict) as conflict:
            await (log.enqueue_many(part, [(0, 2)]) if many else log.enqueue(part, 0, 2))
        assert not (await log.enqueue(part, 0)).created
        return [conflict.value.run_id, *conflict.value.parameters]

    paused = Paused(then)
    async with log.worker(concurrency=1):
        run = await paused.start(log)
        await paused.finish()
        assert await run.result(30) == [(await log.find_run(part, "part:0")).id, "size"]


async def test_a_batch_that_has_grown_gets_its_old_and_its_new_runs(log: EffectLog) -> None:
    async def then() -> list[bool]:
        return [run.created for run in await log.enqueue_many(part, [(0,), (1,)])]

    paused = Paused(then)
    async with log.worker(concurrency=1):
        run = await paused.start(log)
        await paused.finish()
        assert await run.result(30) == [False, True]
