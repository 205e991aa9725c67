"""Runs made inside an attempt: durable like effects, made once however often the parent is executed."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from typing import Any

import pytest
from support.polling import eventually

from effectlog import (
    ConfigurationError,
    EffectLog,
    IdempotencyConflict,
    LeaseLost,
    Retry,
    Run,
    RunFailed,
    current_attempt,
    durable_task,
)
from effectlog._core.attempt.stop import Lost
from effectlog._core.execution.lease_renewal import attempts_at

QUICK = Retry(delay=0.0, jitter=0.0)


@durable_task(name="child")
async def child(n: int) -> int:
    return n


@durable_task(name="on child event", on="child.event")
async def on_event(n: int) -> int:
    return n


async def _run(log: EffectLog, body: Any, **options: Any) -> Run[Any]:
    """Execute a body as a task of its own to its end."""
    task = durable_task(name=f"parent {body.__qualname__}", retry=QUICK)(body)
    async with log.worker():
        run = await log.enqueue(task.with_options(**options))
        with_failure = await asyncio.gather(run.result(10), return_exceptions=True)
    assert isinstance(with_failure[0], RunFailed) or not isinstance(with_failure[0], BaseException)
    return run


async def test_a_parent_that_is_executed_again_makes_the_same_children(log: EffectLog) -> None:
    seen: list[list[str]] = []

    async def parent() -> None:
        one = await log.enqueue(child.with_options(idempotency_key="c"), 1)
        (two,) = await log.emit("child.event", 2, idempotency_key="e")
        (three,) = await log.enqueue_many(child, [(3,)], idempotency_keys=["m"])
        seen.append([one.id, two.id, three.id])
        if len(seen) == 1:
            raise RuntimeError("once more")

    run = await _run(log, parent, correlation_id="corr")
    assert len(seen) == 2
    assert seen[0] == seen[1]
    for child_id in seen[0]:
        record = await (await log.get_run(child_id)).record()
        assert (record.parent_id, record.correlation_id) == (run.id, "corr")
    assert len(await log.list_runs()) == 4


async def test_a_child_without_a_key_is_refused_with_the_reason(log: EffectLog) -> None:
    async def parent() -> list[str]:
        told = []
        for call in (log.enqueue(child, 1), log.emit("child.event", 1), log.enqueue_many(child, [(1,)])):
            with pytest.raises(ConfigurationError, match="needs a run key") as caught:
                await call
            told.append(str(caught.value))
        return told

    run = await _run(log, parent)
    assert len(await run.result(10)) == 3
    assert len(await log.list_runs()) == 1


async def test_a_childs_key_has_its_global_scope(log: EffectLog) -> None:
    outside = await log.enqueue(child.with_options(idempotency_key="c"), 1)

    async def parent() -> str:
        with pytest.raises(IdempotencyConflict):
            await log.enqueue(child.with_options(idempotency_key="c"), 2)
        return (await log.enqueue(child.with_options(idempotency_key="c"), 1)).id

    run = await _run(log, parent)
    assert await run.result(10) == outside.id


async def test_a_fenced_out_attempt_makes_no_child(log: EffectLog) -> None:
    waiting, go = asyncio.Event(), asyncio.Event()
    signals: list[BaseException] = []

    @durable_task(name="fenced parent")
    async def parent() -> None:
        if current_attempt().number > 1:
            return
        waiting.set()
        await asyncio.shield(go.wait())
        try:
            await log.enqueue(child.with_options(idempotency_key="late"), 1)
        except LeaseLost as lost:
            signals.append(lost)
            raise

    async with EffectLog(log.run_service.engine.store.name) as other, log.worker():
        run = await other.enqueue(parent)
        await waiting.wait()
        # By way of the store alone, so that the attempt does not know of it.
        (attempt,) = attempts_at(run.id)
        attempt.body.interrupt = lambda _: None
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("effectlog._core.execution.lease_renewal.attempts_at", lambda _: [])
            await other.run_service.retry(run.id, force=True)
        go.set()
        await run.result(10)
    assert len(signals) == 1
    assert isinstance(attempt.stop, Lost)
    assert [record.task for record in await log.list_runs()] == ["fenced parent"]


async def test_a_run_without_a_key_is_not_executed_inside_an_attempt(log: EffectLog) -> None:
    async def parent() -> str:
        with pytest.raises(ConfigurationError, match="needs a run key") as caught:
            await log.run(child, 1)
        return str(caught.value)

    run = await _run(log, parent)
    assert "task.once(key, ...)" in await run.result(10)


async def test_a_chain_that_never_ends_is_stopped(log: EffectLog) -> None:
    depths: list[int] = []

    @durable_task(name="chain", retry=Retry(max_attempts=1))
    async def chain(depth: int) -> None:
        depths.append(depth)
        await log.enqueue(chain.with_options(idempotency_key=f"depth {depth + 1}"), depth + 1)

    async with log.worker():
        await log.enqueue(chain, 0)
        failed = await eventually(lambda: log.list_runs(state="failed"))
    assert depths == list(range(101))
    assert failed[0].error is not None
    assert "chain of 100 runs" in failed[0].error.message


@pytest.mark.parametrize(
    "due", [{"delay": 0.001}, {"at": datetime(2020, 1, 1, tzinfo=UTC)}], ids=["delay", "at"]
)
async def test_delayed_rounds_go_on_at_the_same_cost(
    log: EffectLog, due: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, read = log.run_service.engine.store, []
    monkeypatch.setattr(store, "summary", lambda one, real=store.summary: read.append(one) or real(one))
    rounds: asyncio.Queue[str] = asyncio.Queue()

    @durable_task(name=f"rounds by {min(due)}", retry=Retry(max_attempts=1))
    async def poll(number: int) -> None:
        await child.once("shared", 0)  # Joining a run reads the caller's ancestors.
        options = due if number < 105 else {"delay": 3600}
        following = await log.enqueue(poll.with_options(idempotency_key=str(number), **options), number + 1)
        rounds.put_nowait(following.id)

    async with log.worker(), asyncio.timeout(60):
        first = await log.enqueue(poll, 1)
        *_, before, last = [await rounds.get() for _ in range(105)]
    assert read.count(first.id) == 1
    stored = await log.run_service.stored(last)
    assert (stored.parent_id, stored.depth) == (before, 0)
    await first.cancel(children=True)
    assert [run.id for run in await log.list_runs(state="cancelled")] == [last]


async def test_two_tasks_that_take_turns_with_a_delay_go_on(log: EffectLog) -> None:
    done = asyncio.Event()

    @durable_task(name="ask", retry=Retry(max_attempts=1))
    async def ask(number: int) -> None:
        await log.enqueue(judge.with_options(idempotency_key=str(number)), number)

    @durable_task(name="judge", retry=Retry(max_attempts=1))
    async def judge(number: int) -> None:
        if number == 55:
            done.set()
        else:
            await log.enqueue(ask.with_options(idempotency_key=str(number), delay=0.001), number + 1)

    async with log.worker(), asyncio.timeout(60):
        await log.enqueue(ask, 1)
        await done.wait()
    assert len(await log.list_runs(state="succeeded", limit=200, values=False)) == 110


async def test_five_hundred_waiters_on_one_run_are_all_told(log: EffectLog) -> None:
    run = await log.enqueue(child, 7)
    waiters = [asyncio.ensure_future(run.result(10)) for _ in range(500)]
    await asyncio.sleep(0)
    async with log.worker(concurrency=2):
        assert await asyncio.gather(*waiters) == [7] * 500
