"""Danger: callers of ``once`` stand still for ever, run a fallback, or take the shared run down with them."""

from __future__ import annotations

import asyncio
from itertools import accumulate
from typing import Any

import pytest
from support.on_each_store import asked, reached
from support.polling import eventually

from effectlog import (
    EffectLog,
    Retry,
    Run,
    RunFailed,
    current_attempt,
    current_log,
    durable_task,
    effect,
    signal,
)

ONE_TRY = Retry(max_attempts=1)
sent: list[str] = []
gates: dict[str, tuple[asyncio.Event, asyncio.Event]] = {}
"""For a request that is held up: the event that it has begun, and the event that lets it return."""


@pytest.fixture(autouse=True)
def _nothing_yet() -> None:
    sent.clear()
    gates.clear()


def gate(what: str) -> tuple[asyncio.Event, asyncio.Event]:
    return gates.setdefault(what, (asyncio.Event(), asyncio.Event()))


@effect(key="send:{what}", in_doubt="hold")
async def send(what: str) -> str:
    sent.append(what)
    if what in gates:
        begun, free = gates[what]
        begun.set()
        await free.wait()
    return what


@signal(key="go")
async def go() -> str:
    return ""


@durable_task(name="waiting.two steps")
async def two_steps() -> str:
    return await send("first") + await send("second")


@durable_task(name="waiting.told")
async def told() -> str:
    return await go()


@durable_task(name="waiting.caller", retry=ONE_TRY)
async def caller() -> str:
    return await two_steps.once("k")


# --- Limits and rings ---------------------------------------------------------------------------------------


@durable_task(name="waiting.one at a time", concurrency=1)
async def one_at_a_time(depth: int) -> int:
    return depth and 1 + await one_at_a_time.once(str(depth), depth - 1)


@pytest.mark.parametrize("by", ["worker", "log.run"])
async def test_a_task_with_one_slot_can_call_itself(log: EffectLog, by: str) -> None:
    if by == "log.run":
        assert await log.run(one_at_a_time, 2) == 2
    else:
        async with log.worker(concurrency=1):
            assert await (await log.enqueue(one_at_a_time, 2)).result(20) == 2


@durable_task(name="waiting.limited", concurrency=2)
async def limited(number: int) -> int:
    await send(f"begin {number}")
    await send(f"end {number}")
    return number


async def test_the_tasks_limit_holds_for_callers_that_execute_it(log: EffectLog) -> None:
    @durable_task(name="waiting.many")
    async def many() -> list[int]:
        return await asyncio.gather(*(limited.once(str(number), number) for number in range(8)))

    assert await log.run(many) == list(range(8))
    assert max(accumulate(1 if what.startswith("begin") else -1 for what in sent)) == 2
    assert len(sent) == 16


async def test_a_guest_takes_no_slot_of_the_worker(log: EffectLog) -> None:
    begun, free = gate("first")
    async with log.worker(concurrency=2):
        run = await log.enqueue(caller)
        await begun.wait()
        await reached(await log.enqueue(told), "waiting")
        free.set()
        await run.result(20)


async def test_endless_work_beside_it_does_not_keep_the_slot(log: EffectLog, monkeypatch: Any) -> None:
    monkeypatch.setattr("effectlog._core.effects.children.LONGEST_SUSPENSION", 4.0)

    @durable_task(name="waiting.busy", concurrency=1)
    async def busy(outer: bool) -> str:
        if not outer:
            return "inner"

        async def beat(waiting: asyncio.Task[str]) -> None:
            for number in range(10**6):
                if waiting.done():
                    return
                await send(str(number))

        waiting = asyncio.ensure_future(busy.once("inner", False))
        return (await asyncio.gather(waiting, beat(waiting)))[0]

    async with log.worker():
        run = await log.enqueue(busy, True)
        assert await (await _found(log, busy, "inner")).result(20) == "inner"
        await run.cancel()


async def _found(log: EffectLog, task: Any, key: str) -> Run[Any]:
    await eventually(lambda: log.list_runs(task=task, idempotency_key=key, values=False))
    return await log.find_run(task, key)


@durable_task(name="waiting.in a ring", retry=ONE_TRY)
async def in_a_ring(number: int, size: int, beside: bool) -> str:
    following = (number + 1) % size
    call = in_a_ring.once(str(following), following, size, beside)
    return (await asyncio.gather(call, told.once("never")))[0] if beside else await call


@pytest.mark.parametrize(("size", "by"), [(2, "worker"), (3, "worker"), (3, "log.run"), (2, "beside")])
async def test_in_a_ring_the_greatest_id_fails_and_names_it(log: EffectLog, size: int, by: str) -> None:
    calls = [(number, size, by == "beside") for number in range(size)]
    runs = await log.enqueue_many(in_a_ring, calls, [str(number) for number in range(size)])
    if by == "log.run":
        with pytest.raises(RunFailed):
            await in_a_ring.once("0", *calls[0])
    else:
        async with log.worker():
            for run in runs:
                await reached(run, "failed")
    records = sorted([await run.record() for run in runs], key=lambda record: record.id)
    assert [record.error.type for record in records] == [
        *["effectlog.RunFailed"] * (size - 1),
        "effectlog.ConfigurationError",
    ]
    assert all(run.id in records[-1].error.message for run in runs)


# --- Beside other work --------------------------------------------------------------------------------------


async def test_each_strand_goes_on_when_its_own_run_ends(log: EffectLog) -> None:
    @durable_task(name="waiting.strands")
    async def strands() -> list[str]:
        async def by_once() -> str:
            return await send(await told.once("a"))

        async def by_result() -> str:
            run = await current_log().enqueue(told.with_options(idempotency_key="b"))
            return await send(await run.result())

        return await asyncio.gather(by_once(), by_result(), send("meanwhile"))

    begun, free = gate("B")
    free.set()
    async with log.worker():
        run = await log.enqueue(strands)
        assert len((await reached(run, "waiting")).waiting.run_ids) == 2
        await (await log.find_run(told, "b")).send("go", "B", by="test")
        await asyncio.wait_for(begun.wait(), 20)
        await (await log.find_run(told, "a")).send("go", "A", by="test")
        assert await run.result(20) == ["A", "B", "meanwhile"]
    assert sent == ["meanwhile", "B", "A"]


async def test_a_result_is_awaited_in_a_thread(log: EffectLog) -> None:
    @durable_task(name="waiting.in a thread")
    async def in_a_thread() -> str:
        sync = current_log().sync
        return await asyncio.to_thread(lambda: sync.enqueue(told.with_options(idempotency_key="a")).result())

    async with log.worker():
        run = await log.enqueue(in_a_thread)
        await reached(run, "waiting")
        await (await log.find_run(told, "a")).send("go", "A", by="test")
        assert await run.result(20) == "A"
    await asyncio.to_thread(log.sync._portal.close)


async def test_a_question_beside_it_holds_the_run(log: EffectLog) -> None:
    @effect(key="ask", approval="Go on?")
    async def ask() -> str:
        return "asked"

    @durable_task(name="waiting.asks beside")
    async def asks() -> list[str]:
        return await asyncio.gather(told.once("a"), ask())

    async with log.worker():
        run = await log.enqueue(asks)
        await asked(run)
        await log.approve(run.id, "ask", by="ann")
        await reached(run, "waiting")
        await (await log.find_run(told, "a")).send("go", "A", by="test")
        assert await run.result(20) == ["A", "asked"]


@pytest.mark.parametrize("while_it", ["executes here", "waits"])
async def test_a_timeout_around_it_runs_no_fallback(log: EffectLog, while_it: str) -> None:
    begun, free = gate("first")
    limits: list[asyncio.Timeout] = []

    @durable_task(name="waiting.impatient")
    async def impatient() -> str:
        try:
            async with asyncio.timeout(None) as limit:
                limits.append(limit)
                return await two_steps.once("k")
        except TimeoutError:
            return await send("fallback")

    async with log.worker():
        if while_it == "waits":
            await log.enqueue(two_steps.with_options(idempotency_key="k"))
            await begun.wait()
        run = await log.enqueue(impatient)
        while not limits or not begun.is_set():
            await asyncio.sleep(0)
        limits[0].reschedule(0)
        while not limits[0].expired():
            await asyncio.sleep(0)
        free.set()
        assert await run.result(20) == "firstsecond"
    assert sent == ["first", "second"]


@pytest.mark.parametrize("leaves_by", ["wait", "cancel"])
async def test_a_body_that_goes_on_without_it_runs_no_fallback(log: EffectLog, leaves_by: str) -> None:
    begun, free = gate("first")
    gave_up = asyncio.Event()

    @durable_task(name="waiting.goes on")
    async def goes_on() -> str:
        call = asyncio.ensure_future(two_steps.once("k"))
        await (begun.wait() if leaves_by == "wait" else asyncio.sleep(0))
        await asyncio.sleep(0)
        if call.done():
            return call.result()
        if leaves_by == "cancel":
            call.cancel()
        gave_up.set()
        return await send("fallback")

    running = asyncio.ensure_future(log.run(goes_on))
    await gave_up.wait()
    free.set()
    assert await running == "firstsecond"
    assert sent == ["first", "second"]


@durable_task(name="waiting.fails at first", retry=Retry(delay=0.1))
async def fails_at_first() -> int:
    return 1 // (current_attempt().number - 1)


async def test_a_body_that_goes_on_still_retries_a_run_that_its_worker_lacks(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    @durable_task(name="waiting.hasty", retry=ONE_TRY)
    async def hasty() -> int:
        calling = asyncio.ensure_future(fails_at_first.once("k"))
        await asyncio.sleep(0)
        await send("next")
        return await calling

    monkeypatch.setattr("effectlog._core.runs.once._LONGEST_UNATTENDED", 0.05)
    async with log.worker(tasks=[hasty]):
        assert await (await log.enqueue(hasty)).result(20) == 1


async def test_a_sibling_that_always_fails_at_once_fails_the_run_in_the_end(log: EffectLog) -> None:
    async def fails() -> None:
        raise ValueError("always")

    @durable_task(name="waiting.group", retry=ONE_TRY)
    async def group() -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(two_steps.once("k"))
            tasks.create_task(fails())

    with pytest.raises(RunFailed, match="always") as failed:
        await log.run(group)
    assert len((await (await log.get_run(failed.value.run_id)).record()).attempts) <= 3
    assert sent == ["first", "second"]


@durable_task(name="waiting.fresh")
async def fresh() -> list[Any]:
    return [current_attempt().task, await asyncio.gather(send("inner"))]


async def test_the_runs_own_tasks_do_not_count_as_the_callers(log: EffectLog) -> None:
    @durable_task(name="waiting.calls fresh")
    async def outer() -> list[Any]:
        return [await fresh.once("k"), current_attempt().task, await send("inner")]

    assert await log.run(outer) == [["waiting.fresh", ["inner"]], "waiting.calls fresh", "inner"]
    assert sent == ["inner", "inner"]  # One key, in two journals.


# --- The end of the caller ----------------------------------------------------------------------------------


@pytest.mark.parametrize("end", ["cancel", "force", "drain", "timeout"])
async def test_the_run_goes_back_after_its_request_when_the_caller_ends(log: EffectLog, end: str) -> None:
    @durable_task(name="waiting.ends", retry=ONE_TRY)
    async def ends() -> str:
        return await two_steps.once("k")

    begun, free = gate("first")
    async with log.worker(tasks=[ends]) as worker:
        run = await log.enqueue(ends)
        await begun.wait()
        outer, guest = sorted(worker._executor.attempts, key=lambda attempt: attempt.began)
        ending = asyncio.ensure_future(worker.drain(0) if end == "drain" else asyncio.sleep(0))
        if end == "timeout":
            outer.body.interrupt.__self__._time_out()
        elif end != "drain":
            await run.cancel(force=end == "force")
        await eventually(lambda: guest.stop is not None)
        free.set()
        await ending
        inner = await log.find_run(two_steps, "k")
        record = await reached(inner, "pending")
    assert [(effect.key, effect.state) for effect in record.effects] == [("send:first", "completed")]
    assert [attempt.outcome for attempt in record.attempts] == ["released"]
    assert (await run.record()).state == {"drain": "pending", "timeout": "failed"}.get(end, "cancelled")
    assert await two_steps.once("k") == "firstsecond"
    assert sent == ["first", "second"]


@pytest.mark.paced
async def test_a_request_that_never_returns_keeps_a_cancelled_caller_for_a_lease_at_most(store: str) -> None:
    begun, _ = gate("first")
    async with EffectLog(store, lease=1.25) as log, log.worker(tasks=[caller]):
        run = await log.enqueue(caller)
        await begun.wait()
        await run.cancel()
        await reached(run, "cancelled")
        (effect,) = (await reached(await log.find_run(two_steps, "k"), "pending")).effects
    assert effect.in_doubt
