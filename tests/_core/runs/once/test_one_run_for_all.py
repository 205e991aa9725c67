"""Danger: two callers of one key cause two refunds, or a caller gets a result that isn't its own."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from support.on_each_store import asked, reached

from effectlog import (
    ConfigurationError,
    EffectLog,
    IdempotencyConflict,
    Retry,
    RunCancelled,
    RunFailed,
    RunHeld,
    RunNotFound,
    current_attempt,
    current_log,
    durable_task,
    effect,
    signal,
)
from effectlog._core.runs.run import is_caused_by

ONE_TRY = Retry(max_attempts=1)
sent: list[str] = []
broken: set[str] = set()


@pytest.fixture(autouse=True)
def _nothing_yet() -> None:
    sent.clear()
    broken.clear()


@effect(key="pay:{order}")
def pay(order: str, cents: int) -> str:
    sent.append(order)
    return f"{order}:{cents}"


@durable_task(name="once.refund", retry=ONE_TRY)
async def refund(order: str, cents: int = 500) -> str:
    if order in broken:
        raise ValueError(f"{order} is broken")
    return pay(order, cents)


@durable_task(name="once.refund_blocking", retry=ONE_TRY)
def refund_blocking(order: str) -> str:
    return pay(order, 500)


@signal(key="go")
async def go() -> bool:
    return True


@durable_task(name="once.conversation", retry=ONE_TRY)
async def conversation(order: str, cents: int = 500, then_wait: bool = False) -> str:
    result = await refund.once(f"refund:{order}", order, cents)
    if then_wait:
        await go()
    return result


async def test_many_conversations_about_one_order_refund_once(log: EffectLog) -> None:
    async with log.worker(tasks=[conversation]):
        runs = await log.enqueue_many(conversation, [("A",)] * 20)
        assert [await run.result(20) for run in runs] == ["A:500"] * 20
    assert sent == ["A"]
    assert len(await log.list_runs(task=refund)) == 1


async def test_a_handler_and_a_task_share_the_run(log: EffectLog) -> None:
    assert await asyncio.gather(*(refund.once("refund:A", "A") for _ in range(5))) == ["A:500"] * 5
    assert await log.run(conversation, "A") == "A:500"
    assert sent == ["A"]


async def test_the_first_caller_executes_it_in_a_full_worker_that_lacks_the_task(log: EffectLog) -> None:
    async with log.worker(tasks=[conversation], concurrency=1, name="the only one"):
        run = await log.enqueue(conversation, "A")
        assert await run.result(20) == "A:500"
    inner = await (await log.find_run(refund, "refund:A")).record()
    assert [attempt.worker for attempt in inner.attempts] == ["the only one"]
    assert inner.parent_id == run.id
    assert len((await run.record()).attempts) == 1


def test_a_task_without_async_blocks_in_a_script_a_task_and_a_pool(store: str) -> None:
    @durable_task(name="once.from a pool", retry=ONE_TRY)
    def from_a_pool() -> list[str]:
        with ThreadPoolExecutor(4) as pool:
            once = current_attempt().bind(refund_blocking.once)
            found = list(pool.map(once, "ABAB", "ABAB"))
        keyed = refund.with_options(idempotency_key="C")
        return [*found, refund_blocking.once("A", "A"), current_log().sync.run(keyed, "C")]

    with EffectLog(store) as log:
        assert refund_blocking.once("A", "A") == "A:500"
        assert log.sync.run(from_a_pool) == [f"{order}:500" for order in "ABABAC"]
    assert sent == ["A", "B", "C"]


async def test_log_run_inside_an_attempt_is_once(log: EffectLog) -> None:
    @durable_task(name="once.by log.run", retry=ONE_TRY)
    async def by_run() -> str:
        return await current_log().run(refund.with_options(idempotency_key="refund:A"), "A")

    assert [await log.run(by_run), await log.run(conversation, "A")] == ["A:500"] * 2
    assert sent == ["A"]


class Shop:
    @classmethod
    @durable_task(name="once.renamed", aliases="once.refund")
    async def refund(cls, order: str) -> str:
        return pay(order, 1)


async def test_a_class_method_finds_the_run_of_its_former_name(log: EffectLog) -> None:
    assert await refund.once("refund:A", "A") == await Shop.refund.once("refund:A", "A") == "A:500"
    assert await Shop.refund.once("refund:B", "B") == "B:1"


@durable_task(name="once.refund of")
async def refund_of(order: str) -> str:
    return "another task's"


async def test_a_name_and_a_key_do_not_run_into_each_other(log: EffectLog) -> None:
    @durable_task(name="once.both")
    async def both() -> list[str]:
        return [await refund.once("of A", "A"), await refund_of.once("A", "A")]

    assert await log.run(both) == ["A:500", "another task's"]


def test_a_forgotten_key_is_pointed_out() -> None:
    with pytest.raises(TypeError, match=r"missing a required argument: 'order'.*takes a key first"):
        refund.once("A")


async def test_other_arguments_under_the_key_are_refused_and_leave_no_record(log: EffectLog) -> None:
    await refund.once("refund:A", "A")
    with pytest.raises(IdempotencyConflict, match="value for cents"):
        await refund.once("refund:A", "A", 900)
    with pytest.raises(RunFailed, match=r"IdempotencyConflict.*value for cents") as failed:
        await log.run(conversation, "A", 900)
    assert (await (await log.get_run(failed.value.run_id)).record()).marks == ()
    assert sent == ["A"]


async def test_a_replay_needs_neither_the_run_nor_its_key(log: EffectLog) -> None:
    await refund.once("refund:A", "A")
    async with log.worker():
        run = await log.enqueue(conversation, "A", then_wait=True)
        await reached(run, "waiting")
        assert await log.purge(0) == 1
        await run.send("go", True, by="test")
        assert await run.result(20) == "A:500"
    assert sent == ["A"]
    assert await log.list_runs(task=refund) == []


async def test_a_replay_finds_its_record_under_the_tasks_former_name(log: EffectLog) -> None:
    releases = iter([refund, Shop.refund])

    @durable_task(name="once.calls a renamed task", retry=ONE_TRY)
    async def calls() -> str:
        refunded = await next(releases).once("refund:A", "A")
        await go()
        return refunded

    await refund.once("refund:A", "A")
    async with log.worker():
        run = await log.enqueue(calls)
        await reached(run, "waiting")
        assert await log.purge(0) == 1
        await run.send("go", True, by="test")
        assert await run.result(20) == "A:500"
    assert sent == ["A"]


async def test_a_replay_with_other_arguments_is_refused_even_after_a_purge(log: EffectLog) -> None:
    amounts = iter([500, 900])

    @durable_task(name="once.changes its mind", retry=ONE_TRY)
    async def changes() -> None:
        await refund.once("refund:A", "A", next(amounts))
        await go()

    await refund.once("refund:A", "A")
    async with log.worker():
        run = await log.enqueue(changes)
        await reached(run, "waiting")
        await log.purge(0)
        await run.send("go", True, by="test")
        with pytest.raises(RunFailed, match="value for cents"):
            await run.result(20)


async def test_a_run_that_was_purged_before_its_end_was_seen_is_not_made_again(log: EffectLog) -> None:
    broken.add("A")
    with pytest.raises(RunFailed):
        await refund.once("refund:A", "A")
    with pytest.raises(RunFailed):
        await log.run(conversation.with_options(idempotency_key="me"), "A")
    await (await log.find_run(conversation, "me")).retry()
    await log.purge(0)
    broken.clear()
    with pytest.raises(RunFailed, match=RunNotFound.__name__):
        await log.run(conversation.with_options(idempotency_key="me"), "A")
    assert sent == []


async def test_a_failure_reaches_all_callers_and_a_retry_reopens_it_for_all(log: EffectLog) -> None:
    broken.add("A")
    for key in ("first", "second"):
        with pytest.raises(RunFailed, match="A is broken"):
            await log.run(conversation.with_options(idempotency_key=key), "A")
    broken.clear()
    await (await log.find_run(refund, "refund:A")).retry()
    await (await log.find_run(conversation, "first")).retry()
    assert await log.run(conversation.with_options(idempotency_key="first"), "A") == "A:500"
    assert await log.run(conversation, "A") == "A:500"
    assert sent == ["A"]


async def test_a_cancelled_run_raises_in_its_callers(log: EffectLog) -> None:
    await (await log.enqueue(refund.with_options(idempotency_key="refund:A"), "A")).cancel()
    with pytest.raises(RunCancelled):
        await refund.once("refund:A", "A")
    with pytest.raises(RunFailed, match="RunCancelled"):
        await log.run(conversation, "A")


# --- A run that needs a person ------------------------------------------------------------------------------


@effect(key="wire:{order}", approval="Wire the money for {order}?")
async def wire(order: str) -> str:
    sent.append(order)
    return "wired"


@durable_task(name="once.big refund")
async def big_refund(order: str) -> str:
    return await wire(order)


@durable_task(name="once.middle")
async def middle(order: str) -> str:
    return await big_refund.once(order, order)


@durable_task(name="once.agent")
async def agent(order: str) -> str:
    (result,) = await asyncio.gather(middle.once(order, order))
    return result


async def test_callers_wait_without_a_slot_while_the_run_is_held(log: EffectLog) -> None:
    async with log.worker(concurrency=1):
        runs = [await log.enqueue(agent, "A") for _ in range(2)]
        for run in runs:
            await reached(run, "waiting")
        inner = await log.find_run(big_refund, "A")
        (question,) = await asked(inner)
        await log.approve(inner.id, question.effect_key, by="ann")
        assert [await run.result(20) for run in runs] == ["wired"] * 2
    assert sent == ["A"]


async def test_a_script_hears_of_the_question_and_goes_on_without_a_worker(log: EffectLog) -> None:
    with pytest.raises(RunHeld, match="'wire:A' waits for an approval") as held:
        await agent.once("chat", "A")
    await log.approve(held.value.run_id, "wire:A", by="ann")
    assert await agent.once("chat", "A") == "wired"
    assert sent == ["A"]


@pytest.mark.slow
async def test_a_worker_that_lacks_the_task_goes_on_after_the_answer(log: EffectLog) -> None:
    async with log.worker(tasks=[middle]):
        run = await log.enqueue(middle, "A")
        await reached(run, "waiting")
        await log.approve((await log.find_run(big_refund, "A")).id, "wire:A", by="ann")
        assert await run.result(20) == "wired"


@durable_task(name="once.flaky", retry=Retry(delay=0.3))
async def flaky() -> int:
    if current_attempt().number == 1:
        raise ConnectionError
    return current_attempt().number


@pytest.mark.parametrize("by", ["log.run", "a worker that lacks the task"])
async def test_a_retry_delay_of_the_run_needs_no_worker_for_it(log: EffectLog, by: str) -> None:
    @durable_task(name="once.calls flaky")
    async def caller() -> int:
        return await flaky.once("k")

    if by == "log.run":
        assert await log.run(caller) == 2
    else:
        async with log.worker(tasks=[caller]):
            assert await (await log.enqueue(caller)).result(20) == 2


# --- Refusals -----------------------------------------------------------------------------------------------


@effect(key="outer")
async def in_an_effect() -> str:
    return await refund.once("refund:A", "A")


@durable_task(name="once.refused", retry=ONE_TRY)
async def refused(what: str, depth: int = 0) -> Any:
    match what:
        case "in an effect":
            await in_an_effect()
        case "its own key":
            await refused.once("me", what)
        case "a key above":
            await refused.once("me" if depth else "below", what, 1 - depth)
        case "too deep":
            await refused.once(str(depth), what, depth + 1)
        case "blocking":
            refund_blocking.once("A", "A")
        case "no key":
            await current_log().run(refund, "A")
        case "not awaited":
            refund.once("A", "A")


@pytest.mark.parametrize(
    ("what", "says"),
    [
        ("in an effect", "inside an effect.*call it in the task or tool"),
        ("its own key", "would wait for itself"),
        ("a key above", "which it was made by"),
        ("blocking", r"await asyncio.to_thread\(refund_blocking.once, key"),
        ("no key", "needs a run key"),
        ("not awaited", r"called refund.once\(...\) without awaiting it"),
    ],
)
async def test_a_call_that_can_not_work_is_refused_with_advice(tmp_path: Path, what: str, says: str) -> None:
    async with EffectLog(tmp_path / "runs.db"):
        with pytest.raises(RunFailed, match=says):
            await refused.once("me", what)
    assert sent == []


@pytest.mark.slow
async def test_endless_recursion_stops_at_a_depth_of_100(tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "runs.db") as log:
        with pytest.raises(RunFailed, match=r"ConfigurationError: .* chain of 100 runs") as failed:
            await refused.once("me", "too deep")
        assert is_caused_by(failed.value, ConfigurationError)
        runs = await log.list_runs(limit=200, values=False)
    assert len(runs) == 101
    assert sum(run.error.type == "effectlog.ConfigurationError" for run in runs) == 1


async def test_outside_attempts_it_needs_exactly_one_open_log(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"has none.*EFFECTLOG_STORE"):
        refund.once("A", "A")
    async with EffectLog(tmp_path / "a.db"):
        async with EffectLog(tmp_path / "b.db") as second:
            with pytest.raises(ConfigurationError, match=r"a\.db.*b\.db.*log\.run"):
                refund.once("A", "A")
            assert await second.run(conversation, "A") == "A:500"  # An attempt knows its log.
        assert await refund.once("A", "B") == "B:500"


@pytest.mark.parametrize("key", ["", None, 42, "a\x00b"])
def test_a_key_that_is_no_name_is_refused(key: Any) -> None:
    with pytest.raises(ConfigurationError, match="the key, its first argument"):
        refund.once(key, "A")
