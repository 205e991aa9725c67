"""Danger: a run that waits for others blocks them, never wakes, or acts on an end that changes afterwards."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from support.polling import eventually

from effectlog import (
    AttemptOutcome,
    ConfigurationError,
    EffectLog,
    ErrorInfo,
    MarkKind,
    Retry,
    Run,
    RunFailed,
    RunState,
    blocking,
    current_log,
    durable_task,
    effect,
    join,
    sleep,
)
from effectlog._base.error_info import failed_runs

LONG = 1.2
sent: list[str] = []
broken: set[str] = set()
"""Children that fail."""


@pytest.fixture(autouse=True)
def _nothing_yet() -> None:
    sent.clear()
    broken.clear()


async def in_state(run: Run[Any], state: RunState) -> None:
    await eventually(run.record, lambda record: record.state is state, timeout=20)


@effect(key="send:{what}")
async def send(what: str) -> str:
    sent.append(what)
    return what


@durable_task(name="an awaited ship", retry=Retry(max_attempts=1))
async def ship(what: str, nap: float = 0.0) -> str:
    if nap:
        await sleep("nap", nap)
    if what in broken:
        raise ValueError(f"{what} is broken")
    return f"label of {what}"


async def made(what: str, nap: float = 0.0) -> Run[str]:
    return await current_log().enqueue(ship.with_options(idempotency_key=f"ship:{what}"), what, nap)


@durable_task(name="an order that waits", retry=Retry(max_attempts=3, delay=0.0))
async def order(what: str, nap: float = 0.0) -> str:
    await send(f"order {what}")
    label = await (await made(what, nap)).result()
    return await send(label)


@pytest.mark.parametrize("nap", [0.0, LONG], ids=["at once", "after a nap"])
async def test_a_parent_and_its_child_need_one_place(log: EffectLog, nap: float) -> None:
    async with log.worker(concurrency=1):
        run = await log.enqueue(order, "A", nap)
        assert await run.result(20) == "label of A"
    record = await run.record()
    assert [attempt.outcome for attempt in record.attempts] == [
        AttemptOutcome.WAITED,
        AttemptOutcome.SUCCEEDED,
    ]
    assert sent == ["order A", "label of A"]
    (child,) = await log.list_runs(parent_id=run.id)
    assert [(mark.kind, mark.key, mark.value) for mark in record.marks] == [
        (MarkKind.RESULT, child.id, "label of A")
    ]


def label_of(what: str, nap: float = 0.0) -> Any:
    """As ``made``, for code without ``await``."""
    return current_log().sync.enqueue(ship.with_options(idempotency_key=f"ship:{what}"), what, nap)


@durable_task(name="a sync order that waits")
def order_sync(*whats: str) -> list[str]:
    first = label_of(whats[0]).result()
    return [first, *blocking.join([label_of(what) for what in whats])]


async def test_a_sync_parent_waits_without_its_thread(log: EffectLog) -> None:
    async with log.worker(concurrency=1):
        run = await log.enqueue(order_sync, "A", "B")
        assert await run.result(20) == ["label of A", "label of A", "label of B"]


@durable_task(name="orders that wait")
async def orders(*whats: str) -> list[str]:
    return await join([await made(what, LONG if what == "slow" else 0.0) for what in whats])


async def test_many_children_wake_their_parent_once_when_the_last_has_ended(log: EffectLog) -> None:
    whats = [f"part {number}" for number in range(20)] + ["slow"]
    async with log.worker(concurrency=3):
        run = await log.enqueue(orders, *whats)
        assert await run.result(20) == [f"label of {what}" for what in whats]
    assert len((await run.record()).attempts) == 2


async def test_the_first_failure_of_the_list_is_raised_once_all_have_ended(log: EffectLog) -> None:
    broken.update({"B", "C"})
    async with log.worker():
        run = await log.enqueue(orders, "A", "B", "C", "slow")
        with pytest.raises(RunFailed, match="B is broken"):
            await run.result(20)
    children = await log.list_runs(parent_id=run.id)
    assert len(children) == 4
    assert all(child.finished_at is not None for child in children)


@pytest.mark.parametrize(
    ("child_first", "outcomes"),
    [(False, [AttemptOutcome.WAITED, AttemptOutcome.ERROR]), (True, [AttemptOutcome.ERROR])],
    ids=["the parent waits", "the child has failed already"],
)
async def test_a_failure_that_left_the_body_heals_once_both_runs_are_tried_again(
    log: EffectLog, child_first: bool, outcomes: list[AttemptOutcome]
) -> None:
    broken.add("A")
    async with log.worker(concurrency=1):  # With more room, the child would race its parent's first look.
        if child_first:
            await in_state(
                await log.enqueue(ship.with_options(idempotency_key="ship:A"), "A"), RunState.FAILED
            )
        run = await log.enqueue(order, "A")
        with pytest.raises(RunFailed):
            await run.result(20)
        record = await run.record()
        assert record.marks == ()  # Nothing followed from it.
        assert [attempt.outcome for attempt in record.attempts] == outcomes  # Another would read the same.
        child = await log.find_run(ship, "ship:A")
        assert [one.id for one in await log.list_runs(parent_id=run.id)] == (
            [] if child_first else [child.id]
        )
        broken.clear()
        await child.retry()
        await run.retry()
        assert await run.result(20) == "label of A"
    assert sent == ["order A", "label of A"]


@durable_task(name="orders that wait one by one")
async def one_by_one(*whats: str) -> list[str]:
    return [await run.result() for run in [await made(what) for what in whats]]


@durable_task(name="orders that look at all")
async def all_looked_at(*whats: str) -> list[str]:
    """The last child still sleeps when an earlier failure is caught: the body is left, and comes back."""
    runs = [await made(what, LONG if what == whats[-1] else 0.0) for what in whats]
    ends: list[str | RunFailed] = []
    for run in runs:
        try:
            ends.append(await run.result())
        except RunFailed as error:
            ends.append(error)
    for end in ends:
        if isinstance(end, RunFailed):
            raise end
    return [str(end) for end in ends]


async def test_a_parent_heals_with_its_children_whichever_of_them_failed(log: EffectLog) -> None:
    async def heals(parent: Any, failing: str) -> None:
        whats = [f"{parent.__name__}/{failing}/{place}" for place in "012"]
        failed = [what for what in whats if what[-1] in failing]
        broken.update(failed)
        run = await log.enqueue(parent, *whats)
        with pytest.raises(RunFailed, match=f"{failed[0]} is broken"):
            await run.result(20)
        children = [await log.find_run(ship, f"ship:{what}") for what in failed]
        for child in children:
            with pytest.raises(RunFailed):
                await child.result(20)
        broken.difference_update(failed)
        for child in children:
            await child.retry()
        await run.retry()  # It waits for those that are not over yet.
        assert await run.result(20) == [f"label of {what}" for what in whats]

    async with log.worker(), asyncio.TaskGroup() as every:
        for parent in (orders, one_by_one, all_looked_at):
            for failing in ("0", "1", "2", "12", "012"):
                every.create_task(heals(parent, failing))


@durable_task(name="refunds that wait", retry=Retry(max_attempts=2, delay=0.0))
async def refunds(what: str) -> str:
    try:
        label = await (await made(what)).result()
    except RunFailed:
        label = await send("refund")
        if "crash" in broken:
            raise ValueError("after the refund") from None
    return label


async def test_who_has_refunded_sees_the_failure_again_though_the_child_is_tried_again(
    log: EffectLog,
) -> None:
    broken.update({"A", "crash"})
    async with log.worker():
        run = await log.enqueue(refunds, "A")
        with pytest.raises(RunFailed):
            await run.result(20)
        (child,) = await log.list_runs(parent_id=run.id)
        broken.clear()
        again = await log.get_run(child.id)
        await again.retry()
        assert await again.result(20) == "label of A"
        await run.retry()
        assert await run.result(20) == "refund"  # And does not ship what was refunded.
    (mark,) = (await run.record()).marks
    assert (mark.kind, mark.key, mark.evidence) == (MarkKind.RESULT, child.id, "failed")
    assert isinstance(mark.value, ErrorInfo)
    assert mark.value.message == "A is broken"


async def test_a_cancelled_child_is_told_of(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(order, "A", 3600.0)
        await in_state(run, RunState.WAITING)
        (child,) = await log.list_runs(parent_id=run.id)
        await (await log.get_run(child.id)).cancel()
        with pytest.raises(RunFailed, match="was cancelled"):
            await run.result(5)
        assert failed_runs((await run.record()).error) == [child.id]


async def test_a_parent_is_cancelled_with_all_that_it_made(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(order, "A", 3600.0)
        await in_state(run, RunState.WAITING)
        (child,) = await log.list_runs(parent_id=run.id)
        await in_state(await log.get_run(child.id), RunState.WAITING)
        assert await run.cancel(children=True) is RunState.CANCELLED
    assert {one.state for one in await log.list_runs()} == {RunState.CANCELLED}


async def test_outside_of_any_attempt_many_runs_are_waited_for_at_once(log: EffectLog) -> None:
    async with log.worker():
        runs = [await log.enqueue(ship, what) for what in "ABC"]
        assert await join(runs) == ["label of A", "label of B", "label of C"]
        broken.add("B")
        with pytest.raises(RunFailed, match="B is broken"):
            await join([await log.enqueue(ship, what) for what in "ABC"])
    assert await join([]) == []


# --- what is refused ---------------------------------------------------------------------------


@effect(key="asks")
async def asks(run_id: str) -> str:
    return str(await (await current_log().get_run(run_id)).result())


@durable_task(name="refused waits", retry=Retry(max_attempts=1))
async def refused_waits(what: str) -> None:
    log = current_log()
    child = await made("A")
    match what:
        case "in an effect":
            await asks(child.id)
        case "with a timeout":
            await child.result(timeout=5)
        case "itself":
            await (await log.find_run(refused_waits, "me")).result()
        case "what made it":
            await (await log.enqueue(waits_for.with_options(idempotency_key="up"), "me")).result()
        case "another store":
            await elsewhere[0].result()
        case "on a loop":
            blocking.join([label_of_sync_run(child)])
        case "no run":
            await join([child.id])  # type: ignore[list-item]


def label_of_sync_run(run: Run[str]) -> Any:
    from effectlog._core.sync import Portal
    from effectlog.sync import SyncRun

    return SyncRun(run, Portal())


@durable_task(name="waits for", retry=Retry(max_attempts=1))
async def waits_for(key: str) -> None:
    await (await current_log().find_run(refused_waits, key)).result()


elsewhere: list[Run[str]] = []


@pytest.mark.parametrize(
    ("what", "says"),
    [
        ("in an effect", "inside an effect"),
        ("with a timeout", "takes no timeout="),
        ("itself", "would wait for itself"),
        ("what made it", "which it was made by"),
        ("on a loop", "would block a running event loop"),
        ("no run", "join takes runs"),
    ],
)
async def test_a_wait_that_could_never_end_is_refused_with_advice(
    tmp_path: Path, what: str, says: str
) -> None:
    async with EffectLog(tmp_path / "runs.db") as log, log.worker():
        run = await log.enqueue(refused_waits.with_options(idempotency_key="me"), what)
        with pytest.raises((RunFailed, ConfigurationError), match=says):
            await run.result(10)


async def test_a_run_of_another_store_is_not_waited_for(tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "other.db") as other, EffectLog(tmp_path / "runs.db") as log:
        elsewhere[:] = [await other.enqueue(ship, "A")]
        async with log.worker():
            run = await log.enqueue(refused_waits, "another store")
            with pytest.raises(RunFailed, match="only for runs of its own store"):
                await run.result(10)


async def test_a_run_that_is_executed_here_waits_here_for_others(log: EffectLog) -> None:
    async with log.worker(tasks=[ship]):
        assert await log.run(order, "A", LONG) == "label of A"
