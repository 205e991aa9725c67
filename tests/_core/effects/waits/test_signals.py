"""Danger: an answer that comes early, late, twice or from two senders is lost, or another one wins at the
next attempt."""

from __future__ import annotations

import asyncio
import sqlite3
import time
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from support.polling import eventually

from effectlog import (
    ActionRefused,
    ConfigurationError,
    DecodingError,
    EffectLog,
    EncodingError,
    KeyTemplateError,
    MarkKind,
    Retry,
    Run,
    RunFailed,
    RunNotFound,
    RunState,
    SignalConflict,
    durable_task,
    effect,
    signal,
)
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

LONG = 1.2
seen: list[str] = []


@pytest.fixture(autouse=True)
def _nothing_seen() -> None:
    seen.clear()


@dataclass
class Delivery:
    carrier: str
    days: int = 1


@signal(key="delivery:{order}")
async def delivered(order: str) -> Delivery:
    raise NotImplementedError


@signal(key=lambda order: f"paid:{order}")
def paid(order: str) -> int:
    raise NotImplementedError


@effect(key="remind:{day}")
async def remind(day: int) -> None:
    seen.append(f"remind {day}")


@durable_task(name="follows")
async def follows(order: str) -> str:
    return (await delivered(order)).carrier


@durable_task(name="follows in a thread")
def follows_in_a_thread(order: str) -> int:
    return paid(order)


@durable_task(name="reminds")
async def reminds(order: str) -> str:
    for day in range(2):
        found = await delivered.within(f"day-{day}", LONG, order)
        if found:
            return found.carrier
        await remind(day)
    return (await delivered(order)).carrier


async def waiting(run: Run[Any]) -> None:
    await eventually(run.record, lambda record: record.state is RunState.WAITING, timeout=20)


async def send(run: Run[Any], value: Any = None) -> RunState:
    answer = Delivery("UPS") if value is None else value
    return await run.send(delivered.key("A"), answer, by="webhook", evidence="evt_1")


async def test_an_answer_wakes_the_run_that_waits_for_it(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(follows, "A")
        await waiting(run)
        record = await run.record()
        assert record.waiting is not None
        assert (record.waiting.key, record.waiting.until) == ("delivery:A", None)
        assert await send(run) is RunState.PENDING
        assert await run.result(10) == "UPS"
    (mark,) = (await run.record()).marks
    assert (mark.kind, mark.by, mark.evidence) == (MarkKind.SIGNAL, "webhook", "evt_1")


async def test_a_signal_sent_before_the_run_starts_is_received(log: EffectLog) -> None:
    run = await log.enqueue(follows, "A")
    await send(run, {"carrier": "UPS"})  # As a webhook without our classes sends it.
    async with log.worker():
        assert await run.result(10) == "UPS"
    assert len((await run.record()).attempts) == 1


async def test_a_sync_task_waits_without_its_thread(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(follows_in_a_thread, "A")
        await waiting(run)
        await log.send(run.id, paid.key("A"), 7, by="webhook")
        assert await run.result(10) == 7


async def test_the_first_signal_value_is_kept_and_a_different_one_conflicts(log: EffectLog) -> None:
    run = await log.enqueue(follows, "A")
    await send(run)
    await send(run, {"days": 1, "carrier": "UPS"})  # The same, in other words.
    with pytest.raises(SignalConflict, match="by webhook") as caught:
        await send(run, Delivery("DHL"))
    assert caught.value.stored == {"carrier": "UPS", "days": 1}
    async with log.worker():
        assert await run.result(10) == "UPS"
    await send(run)  # A webhook that is delivered again after the end.
    with pytest.raises(ActionRefused, match="succeeded"):
        await run.send("delivery:other", 1, by="webhook")
    with pytest.raises(RunNotFound):
        await log.send("no such run", "delivery:A", 1, by="webhook")


async def test_a_deadline_that_passed_is_never_taken_back_by_a_late_answer(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(reminds, "A")
        await eventually(lambda: seen, timeout=20)
        await send(run)
        assert await run.result(10) == "UPS"
    record = await run.record()
    over = [mark.key for mark in record.marks if mark.kind is MarkKind.OVER]
    assert over == ["day-0"]
    assert seen == ["remind 0"]
    assert [effect.requests for effect in record.effects] == [1]


async def test_an_answer_in_time_counts_however_late_the_worker_comes(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(reminds, "A")
        await waiting(run)
    await send(run)
    await asyncio.sleep(LONG + 0.2)  # The deadline passes while nobody works.
    async with log.worker():
        assert await run.result(10) == "UPS"
    marks = (await run.record()).marks
    (answer,) = [mark for mark in marks if mark.kind is MarkKind.SIGNAL]
    ends = [mark.at + timedelta(seconds=LONG) for mark in marks if mark.kind is MarkKind.TIMER]
    # None, but on a machine so busy that the answer itself was sent too late.
    assert len(seen) == sum(end < answer.at for end in ends)


async def test_a_late_answer_does_not_count_though_no_worker_has_seen_the_deadline(
    tmp_path: Path, movable_clock: MovableClock
) -> None:
    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=movable_clock)) as log:
        async with log.worker():
            run = await log.enqueue(reminds, "A")
            await waiting(run)
        movable_clock.advance(LONG + 0.1)
        await send(run)
        async with log.worker():
            assert await run.result(10) == "UPS"
    assert seen == ["remind 0"]


async def test_a_failed_run_keeps_an_answer_for_its_retry(log: EffectLog) -> None:
    @durable_task(name="fails once then follows", retry=Retry(max_attempts=1))
    async def fails_once_then_follows(order: str) -> str:
        if not seen:
            seen.append("failed")
            raise ValueError("once")
        return (await delivered(order)).carrier

    async with log.worker():
        run = await log.enqueue(fails_once_then_follows, "A")
        with pytest.raises(RunFailed):
            await run.result(10)
        assert await send(run) is RunState.FAILED
        await run.retry()
        assert await run.result(10) == "UPS"


@pytest.mark.parametrize("commits", [True, False], ids=["commits", "rolls back"])
async def test_an_answer_sent_within_a_transaction_is_sent_if_it_commits(
    log: EffectLog, store: str, commits: bool
) -> None:
    async with log.worker():
        run = await log.enqueue(follows, "A")
        await waiting(run)
        try:
            async with transaction(store) as connection:
                within = log.within(connection)
                await within.send(run.id, delivered.key("A"), Delivery("UPS"), by="webhook")
                if not commits:
                    raise LookupError
        except LookupError:
            pass
        if not commits:
            assert (await run.record()).marks == ()
            await send(run)
        assert await run.result(10) == "UPS"


def transaction(store: str) -> AbstractAsyncContextManager[Any]:
    from contextlib import asynccontextmanager

    @asynccontextmanager
    async def on_postgres() -> Any:
        import asyncpg

        connection = await asyncpg.connect(store)
        try:
            async with connection.transaction():
                yield connection
        finally:
            await connection.close()

    @asynccontextmanager
    async def on_sqlite() -> Any:
        connection = sqlite3.connect(store)
        try:
            with connection:
                yield connection
        finally:
            connection.close()

    return on_postgres() if store.startswith("postgres") else on_sqlite()


@pytest.mark.slow
async def test_an_uncommitted_signal_is_not_missed_and_blocks_no_lease_renewal(
    postgres_database: str,
) -> None:
    """The run is parked while somebody's transaction that sends to it is open: that is what could be
    missed."""
    released = asyncio.Event()

    @durable_task(name="follows once released")
    async def follows_once_released(order: str) -> str:
        seen.append("began")
        await released.wait()
        return (await delivered(order)).carrier

    async with EffectLog(postgres_database, lease=3.0) as log, log.worker():
        run = await log.enqueue(follows_once_released, "A")
        await eventually(lambda: seen)
        async with transaction(postgres_database) as connection:
            await log.within(connection).send(run.id, delivered.key("A"), Delivery("UPS"), by="webhook")
            released.set()
            await asyncio.sleep(
                4.0
            )  # Longer than the lease: the open transaction must not stop its renewals.
            assert len((await run.record()).attempts) == 1
        assert await run.result(10) == "UPS"


async def test_a_wait_inside_gather_receives_its_signal_without_parking(log: EffectLog) -> None:
    @durable_task(name="waits beside")
    async def waits_beside(order: str) -> str:
        found, _ = await asyncio.gather(delivered.within("soon", 20.0, order), asyncio.sleep(0.01))
        return found.carrier if found else "nothing"

    async with log.worker():
        run = await log.enqueue(waits_beside, "A")
        await eventually(run.record, lambda record: record.marks, timeout=20)
        await send(run)
        assert await run.result(10) == "UPS"
        assert len((await run.record()).attempts) == 1


@durable_task(name="charges then follows", retry=Retry(max_attempts=3, delay=0.0))
async def charges_then_follows(order: str) -> str:
    await remind(0)
    return (await delivered(order)).carrier


async def test_a_signal_of_the_wrong_type_fails_the_run_and_can_be_replaced(
    log: EffectLog,
) -> None:
    async with log.worker():
        run = await log.enqueue(charges_then_follows, "A")
        await waiting(run)
        await send(run, [1, 2])
        with pytest.raises(RunFailed, match=r"sent by webhook.*effectlog send .* delivery:A JSON --by YOU"):
            await run.result(10)
        assert len((await run.record()).attempts) == 2  # Another attempt would have read the same.
        await send(run, {"carrier": 7})
        assert await send(run) is RunState.FAILED  # And what nobody has tried yet can still be mended.
        await run.retry()
        assert await run.result(10) == "UPS"
        await send(run)
    record = await run.record()
    assert [(mark.kind, mark.value) for mark in record.marks] == [
        (MarkKind.SIGNAL, {"carrier": "UPS", "days": 1})
    ]
    assert seen == ["remind 0"]


@signal(key="delivery:{order}")
async def delivered_once(order: str) -> dict[str, str]:
    """What the signal was declared as by an earlier version."""
    raise NotImplementedError


@durable_task(name="does something with it", retry=Retry(max_attempts=1))
async def does_something(order: str, what: str) -> str:
    if what == "took it" and not seen:
        await delivered_once(order)
        await remind(1)
        raise ValueError("and failed")
    try:
        return (await delivered(order)).carrier
    except DecodingError:
        if what == "acted on it":
            await remind(2)
        raise


@pytest.mark.parametrize("what", ["took it", "acted on it"])
async def test_a_signal_that_the_run_has_acted_on_cannot_be_replaced(log: EffectLog, what: str) -> None:
    async with log.worker():
        run = await log.enqueue(does_something, "A", what)
        await send(run, {"by": "UPS"})
        for _ in range(2):
            with pytest.raises(RunFailed):
                await run.result(10)
            with pytest.raises(SignalConflict):
                await send(run)
            await run.retry()


async def test_a_retry_waits_for_an_uncommitted_replacement_signal(
    postgres_database: str,
) -> None:
    async with EffectLog(postgres_database) as log, log.worker():
        run = await log.enqueue(charges_then_follows, "A")
        await send(run, [1, 2])
        with pytest.raises(RunFailed):
            await run.result(10)
        async with transaction(postgres_database) as connection:
            await log.within(connection).send(run.id, delivered.key("A"), Delivery("UPS"), by="webhook")
            retried = asyncio.create_task(run.retry())
            await asyncio.wait([retried], timeout=0.3)
            assert (await run.record()).state is RunState.FAILED
        await retried
        assert await run.result(10) == "UPS"


async def test_invalid_signal_sends_and_declarations_are_refused_early(log: EffectLog) -> None:
    run = await log.enqueue(follows, "A")
    with pytest.raises(ConfigurationError, match="by="):
        await run.send("delivery:A", 1, by=" ")
    with pytest.raises(ConfigurationError, match="the signal's key"):
        await run.send("", 1, by="me")
    with pytest.raises(EncodingError, match="can't be sent"):
        await run.send("delivery:A", object(), by="me")
    with pytest.raises(KeyTemplateError):
        signal(key="{nothing}")(delivered.__wrapped__)

    @signal(key="maybe")
    async def maybe() -> int | None:
        raise NotImplementedError

    with pytest.raises(ConfigurationError, match="may return None"):
        maybe.within("k", 1.0)
    assert (await run.record()).marks == ()


async def test_outside_of_any_attempt_the_function_is_called_as_it_is_written() -> None:
    @signal(key="stand-in:{number}")
    async def stand_in(number: int) -> int:
        return number + 1

    assert await stand_in(1) == 2
    assert stand_in.key(1) == "stand-in:1"


@durable_task
async def until_a_date(moment: float) -> str | None:
    found = await delivered.within("fixed", datetime.fromtimestamp(moment, UTC), "A")
    return found.carrier if found else None


@pytest.mark.slow
async def test_a_deadline_at_a_date_is_not_later_because_workers_were_down(log: EffectLog) -> None:
    over = await log.enqueue(until_a_date, time.time() - 5.0)
    soon = await log.enqueue(until_a_date, time.time() + 1.5)
    late = await log.enqueue(until_a_date, time.time() + 3600.0)
    await soon.send(delivered.key("A"), Delivery("DHL"), by="webhook")
    async with log.worker():
        assert (await over.result(20), await soon.result(20)) == (None, "DHL")
        await late.send(delivered.key("A"), Delivery("UPS"), by="webhook")
        assert await late.result(20) == "UPS"
    with pytest.raises(RunFailed, match="time zone"):
        await log.run(without_a_zone)


@durable_task
async def without_a_zone() -> None:
    await delivered.within("fixed", datetime(2026, 1, 1), "A")  # noqa: DTZ001 - that is the mistake
