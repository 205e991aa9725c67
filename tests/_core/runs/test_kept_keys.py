"""Danger: a repeat that comes after the purge pays again, or gets an answer that it can't act on."""

from __future__ import annotations

import asyncio
import pickle
import sqlite3
from contextlib import closing, suppress
from functools import partial

import pytest
from support.dict_store import Database, DictStore
from support.on_each_store import log, reached, store
from support.polling import eventually
from support.postgres_commands import psql

from effectlog import (
    ConfigurationError,
    EffectLog,
    IdempotencyConflict,
    Retry,
    RunFailed,
    RunPurged,
    RunState,
    current_log,
    durable_task,
    effect,
    join,
    signal,
)
from effectlog._core.worker import maintenance
from effectlog.store import commands as c
from effectlog.store.rows import NewRun
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

__all__ = ["log", "store"]

DAY = 86_400
sent: list[str] = []


@pytest.fixture(autouse=True)
def _nothing_sent():
    sent.clear()


@effect(key="pay")
async def pay(order: str) -> None:
    sent.append(order)


@durable_task(name="kept.refund", key="{order}", aliases=["kept.old"])
async def refund(order: str, cents: int = 1) -> str:
    await pay(order)
    return "refunded"


@durable_task(name="kept.mail", key="{order}", retry=Retry(max_attempts=1))
async def mail(order: str) -> None:
    await pay(order)
    if order == "bad":
        raise ValueError(order)


@durable_task(name="kept.book", on="kept.paid")
async def book(order: str) -> str:
    await pay(order)
    return "booked"


@durable_task(name="kept.thank", on="kept.paid", retry=Retry(max_attempts=1))
async def thank(order: str) -> None:
    await pay(order)
    assert order != "bad"


@signal(key="go")
async def go() -> str: ...


@durable_task(name="kept.caller")
async def caller(way: str) -> object:
    if way == "none":
        return [await mail("a"), await (await current_log().enqueue(mail, "a")).result()]
    if way == "join":
        return await join([await current_log().enqueue(refund, order) for order in ("new", "a")])
    try:
        return await refund.once("a", "a")
    except RunPurged as error:
        if way == "uncaught":
            raise
        await go()
        return str(error.state)


@durable_task(name="kept.sync_caller")
def sync_caller() -> object:
    return current_log().sync.enqueue(refund, "a").result()


async def test_every_door_finds_the_kept_key(log, store):
    await refund("a")
    earlier = await log.find_run(refund, "a")
    by_id = await log.get_run(earlier.id)
    assert await log.purge(0, keep_keys=DAY) == 1
    handles = [await log.enqueue(refund, "a"), *await log.enqueue_many(refund, [("a",)], ["a"])]
    if store.startswith("postgres"):
        async with psql(store) as connection, connection.transaction():
            handles.append(await log.within(connection).enqueue(refund, "a"))
    else:
        with closing(sqlite3.connect(store)) as connection, connection:
            handles.append(await log.within(connection).enqueue(refund, "a"))
    assert {(run.id, run.created) for run in handles} == {(earlier.id, False)}
    for door in (
        *(run.result for run in (*handles, earlier, by_id)),
        earlier.record,
        partial(refund, "a"),
        partial(refund.once, "a", "a"),
        partial(log.run, refund, "a"),
        partial(log.find_run, refund, "a"),
        partial(join, handles),
        partial(asyncio.to_thread, log.sync.run, refund, "a"),
    ):
        with pytest.raises(RunPurged, match="'a' is kept") as caught:
            await door()
        error = pickle.loads(pickle.dumps(caught.value))
        assert (error.run_id, error.task, error.state) == (earlier.id, "kept.refund", RunState.SUCCEEDED)
    with pytest.raises(IdempotencyConflict):
        await refund("a", 2)
    assert (sent, await log.list_runs()) == (["a"], [])
    assert await log.run_service.engine.read(log.run_service.engine.reads.task_names()) == ["kept.refund"]


async def test_only_a_success_of_a_task_without_a_result_returns_none(log):
    await mail("a")
    with suppress(RunFailed):
        await mail("bad")
    await log.purge(0, keep_keys=DAY)
    assert [await mail("a"), await mail.once("a", "a"), await log.run(mail, "a")] == [None] * 3
    assert await log.run(caller, "none") == [None, None]
    with pytest.raises(RunPurged, match="failed"):
        await mail("bad")
    with pytest.raises(RunPurged):
        await log.find_run(mail, "a")
    assert sent == ["a", "bad"]


async def test_a_task_that_does_not_catch_it_fails_at_once(log):
    await refund("a")
    await log.purge(0, keep_keys=DAY)
    async with log.worker():
        for call in (caller, "uncaught"), (caller, "join"), (sync_caller,):
            record = await reached(await log.enqueue(*call), "failed")
            assert record.error.type.endswith("RunPurged")
            assert [attempt.outcome for attempt in record.attempts].count("error") == 1
    assert sent == ["a", "new"]


async def test_a_replay_gets_the_same_error_after_the_key_has_gone(tmp_path):
    clock = MovableClock()
    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=clock)) as log:
        await refund("a", 5)
        await log.erase([(await log.find_run(refund, "a")).id], keep_keys=DAY)
        async with log.worker():
            await reached(run := await log.enqueue(caller, "caught"), "waiting")
        clock.advance(2 * DAY)
        await log.purge(0)
        await run.send("go", "now", by="ann")
        async with log.worker():
            assert await run.result(30) == "succeeded"
    assert sent == ["a"]


async def test_each_run_of_an_event_keeps_its_own_end(log):
    emit = partial(log.emit, "kept.paid", "bad", idempotency_key="e")
    async with log.worker():
        runs = await emit()
        states = [(await reached(run, "succeeded", "failed")).state for run in runs]
    assert await log.purge(0, "failed", keep_keys=DAY) == 1
    assert await (await log.find_run(book, "e")).result() == "booked"
    assert await log.purge(0) == 1, "and it must not shorten the key's time"
    assert [(run.id, run.created) for run in await emit()] == [(run.id, False) for run in runs]
    errors = await asyncio.gather(*(run.result() for run in await emit()), return_exceptions=True)
    assert [error.state for error in errors] == states
    for task, state in (book, "succeeded"), (thank, "failed"):
        with pytest.raises(RunPurged, match=state):
            await log.find_run(task, "e")


async def test_a_later_purge_with_a_shorter_time_frees_no_key(tmp_path):
    clock = MovableClock()
    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=clock)) as log:
        emit = partial(log.emit, "kept.paid", "bad", idempotency_key="e")
        async with log.worker():
            for run in await emit():
                await reached(run, "succeeded", "failed")
        clock.advance(1)
        assert await log.purge(0, "succeeded", keep_keys=10 * DAY) == 1
        assert await log.purge(0, "failed", keep_keys=DAY) == 1
        clock.advance(2 * DAY)
        await log.purge(0)
        assert [run.created for run in await emit()] == [False, False]


async def test_a_key_under_an_alias_is_found(log):
    old = c.CreateRuns((NewRun("old", "kept.old", b"{}"),), "task:kept.old", "a")
    await log.run_service.engine.commit(old)
    await log.cancel_runs(state="pending")
    await log.erase(["old"])
    for call in refund, partial(log.find_run, refund):
        with pytest.raises(RunPurged, match="cancelled"):
            await call("a")


async def test_keys_expire_from_the_end_of_the_run_and_in_batches(tmp_path, monkeypatch):
    monkeypatch.setattr(maintenance, "PURGE_BATCH", 2)
    clock, calls = MovableClock(), [(order,) for order in "abcde"]
    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=clock)) as log:
        await log.enqueue_many(refund, calls)
        await log.cancel_runs(state="pending")
        clock.advance(8 * DAY)
        assert await log.purge(DAY, keep_keys=10 * DAY) == 5
        for free in False, True:
            clock.advance(1.5 * DAY)
            assert await log.purge(0) == 0
            assert {run.created for run in await log.enqueue_many(refund, calls)} == {free}


async def test_purges_raced_with_repeats_send_one_request(log, store):
    async def repeat(order):
        with suppress(RunPurged):
            while True:
                await log.run(refund, order)

    async def emit(order):
        runs = await log.emit("kept.paid", order, idempotency_key=order)
        while await log.list_runs(idempotency_key=order):
            assert await log.emit("kept.paid", order, idempotency_key=order) == runs
        for run in runs:
            with pytest.raises(RunPurged):
                await run.record()

    async def purge():
        async with EffectLog(store) as other:
            while not repeats.done():
                await other.run_service.engine.commit(c.Purge(0, maintenance.ENDED, 1, keep_keys=DAY))

    async with log.worker():
        repeats = asyncio.gather(*map(repeat, "abcdef" * 2), *map(emit, "uvwxyz"))
        await asyncio.gather(repeats, purge(), purge())
    assert sorted(sent) == sorted("abcdef" + "uvwxyz" * 2)


async def test_a_purge_sees_the_row_that_a_concurrent_one_has_replaced(postgres_database):
    async with EffectLog(postgres_database) as log, psql(postgres_database) as other:
        runs = await log.emit("kept.paid", "a", idempotency_key="e")
        await log.cancel_runs(state="pending")
        async with other.transaction():
            row = await other.fetchrow("DELETE FROM effectlog.idempotency_keys RETURNING *")
            await other.execute(
                "INSERT INTO effectlog.idempotency_keys VALUES ($1, $2, $3, $4, $5, $6, $7, $8)", *row
            )
            purging = asyncio.create_task(log.purge(0, keep_keys=DAY))
            blocks = (
                "SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
            )
            await eventually(lambda: other.fetchval(blocks), interval=0.005)
        assert await purging == 2
        with pytest.raises(RunPurged):
            await runs[0].result()


async def test_a_worker_keeps_the_keys(log):
    await refund("a")
    async with log.worker(retention=0.01, keep_keys=DAY):
        await eventually(log.list_runs, lambda runs: not runs)
    assert not (await log.enqueue(refund, "a")).created


async def test_an_option_that_would_keep_nothing_is_refused():
    async with EffectLog(DictStore([Database()])) as log:
        for call, text in (
            (partial(log.purge, 2, keep_keys=1), "shorter than the retention"),
            (partial(log.sync.worker, retention=2, keep_keys=1), "shorter than the retention"),
            (partial(log.worker, keep_keys=1), "needs a retention"),
            (partial(log.purge, 0, keep_keys=True), "give seconds"),
            (partial(log.purge, 1, keep_keys=2), "keep_keys is refused"),
            (partial(log.worker, retention=1, keep_keys=2), "keep_keys is refused"),
            (partial(log.erase, ["a"]), "erase is refused"),
            (log.erase, "either"),
            (partial(log.erase, "a"), "either"),
            (partial(log.erase, ["a"], correlation_id="a"), "either"),
            (partial(log.erase, correlation_id=""), "correlation_id"),
        ):
            with pytest.raises(ConfigurationError, match=text):
                await call()
