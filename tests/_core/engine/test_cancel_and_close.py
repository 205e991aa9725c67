"""Callers that go away, and logs that are closed, while the engine writes."""

import asyncio
import contextlib
import gc
import itertools
import random
import sqlite3
import threading
import types
from collections.abc import Coroutine, Generator
from pathlib import Path
from typing import Any

import anyio
import pytest
from support.allowed_warnings import allows
from support.failing_store import FailingStore

from effectlog import EffectLog, StoreClosed, StoreRefused, durable_task, effect
from effectlog._core.engine.engine import ENGINE_THREAD, Engine

pytestmark = allows("no-key")


@durable_task
def note(text: str) -> str:
    return text


async def test_a_cancelled_caller_leaves_the_commit_to_go_on(store: FailingStore) -> None:
    async with EffectLog(store, check_store=False) as log:
        before = store.at_gate
        store.gate.clear()
        caller = asyncio.create_task(log.enqueue(note.with_options(idempotency_key="k"), "x"))
        while store.at_gate == before:
            await asyncio.sleep(0)
        caller.cancel()
        with pytest.raises(asyncio.CancelledError):
            await caller
        log._engine._loop.call_soon_threadsafe(store.gate.set)  # type: ignore[union-attr]
        run = await log.enqueue(note.with_options(idempotency_key="k"), "x")
        assert not run.created
        assert len(await log.list_runs()) == 1


async def test_a_call_that_is_cancelled_before_it_begins_is_not_warned_of(tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "runs.db", check_store=False) as log:
        go_on = threading.Event()
        log._engine._soon(go_on.wait)  # type: ignore[arg-type]
        call = asyncio.create_task(log.list_runs())
        await asyncio.sleep(0)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        go_on.set()
        await log.list_runs()


async def test_a_wait_that_begins_as_the_log_closes_is_not_logged_by_asyncio(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with EffectLog(tmp_path / "runs.db", check_store=False) as log:
        run = await log.enqueue(note, "x")
        signal = log._engine._ends._signal

        def close_first() -> None:  # The waiter is registered, but doesn't await its future yet.
            log._engine.close()
            signal()

        monkeypatch.setattr(log._engine._ends, "_signal", close_first)
        with pytest.raises(StoreClosed):
            await run.result()
    gc.collect()
    assert "never retrieved" not in caplog.text


async def test_cancelled_calls_never_keep_others_from_writing(tmp_path: Path) -> None:
    path = str(tmp_path / "runs.db")
    other = sqlite3.connect(path, timeout=20, isolation_level=None)
    async with EffectLog(path, check_store=False) as log:
        other.execute("CREATE TABLE mine (n)")
        for number in range(200):
            call = asyncio.create_task(log.enqueue(note, "x" * 10_000))
            await asyncio.sleep(random.random() / 1000)
            call.cancel()
            other.execute("INSERT INTO mine VALUES (?)", (number,))
            with contextlib.suppress(asyncio.CancelledError):
                await call
        await log.enqueue(note, "last")
        for record in await log.list_runs(limit=1000):
            assert record.args["text"] in ("x" * 10_000, "last")
    other.close()


async def test_close_while_writing_answers_every_caller_and_keeps_what_was_acknowledged(
    tmp_path: Path,
) -> None:
    path = str(tmp_path / "runs.db")
    acknowledged = refused = 0
    for _ in range(100):
        log = EffectLog(path, check_store=False)
        await log.__aenter__()
        calls = [asyncio.create_task(log.enqueue(note, "x")) for _ in range(5)]
        calls += [asyncio.create_task(log.list_runs(limit=1)) for _ in range(2)]  # type: ignore[misc]
        for _ in range(random.randrange(4)):
            await asyncio.sleep(0)
        closing = asyncio.create_task(log.close())
        calls += [asyncio.create_task(log.enqueue(note, "y")) for _ in range(3)]
        await asyncio.wait_for(closing, 20)
        for outcome in await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), 20):
            if isinstance(outcome, BaseException):
                assert isinstance(outcome, StoreClosed), repr(outcome)
                refused += 1
            elif not isinstance(outcome, list):
                acknowledged += 1
    with contextlib.closing(sqlite3.connect(path)) as connection, connection:
        ((stored,),) = connection.execute("SELECT count(*) FROM effectlog_runs")
    connection.close()
    assert stored == acknowledged
    assert acknowledged > 0
    assert refused > 0


def test_close_while_threads_write_answers_every_thread(tmp_path: Path) -> None:
    path = str(tmp_path / "runs.db")
    for _ in range(30):
        log = EffectLog(path, check_store=False)
        with log:
            going = threading.Barrier(5)

            def hammer(going: threading.Barrier = going, engine: Engine = log._engine) -> None:
                going.wait(60)
                try:
                    while True:
                        engine.commit_sync()
                        engine.call(asyncio.sleep(0)).result()
                except StoreClosed:
                    pass

            threads = [threading.Thread(target=hammer, daemon=True) for _ in range(4)]
            for thread in threads:
                thread.start()
            going.wait(60)
        for thread in threads:
            thread.join(20)
            assert not thread.is_alive(), "a caller was never answered"


async def test_use_after_close_and_close_during_use_fail_at_once(tmp_path: Path) -> None:
    log = EffectLog(str(tmp_path / "runs.db"), check_store=False)
    with pytest.raises(StoreClosed):
        await log.enqueue(note, "before")
    async with log:
        run = await log.enqueue(note, "x")
        waiting = asyncio.create_task(run.result())
        await asyncio.sleep(0.05)
    with pytest.raises(StoreClosed):
        await asyncio.wait_for(waiting, 10)
    for call in (log.enqueue(note, "y"), run.record(), run.result(), log.list_runs(), log.run(note, "z")):
        with pytest.raises(StoreClosed):
            await asyncio.wait_for(call, 10)
    await log.close()


async def test_opening_that_is_cancelled_leaves_nothing_behind(tmp_path: Path) -> None:
    for _ in range(20):
        log = EffectLog(str(tmp_path / "runs.db"), check_store=False)
        opening = asyncio.create_task(log.__aenter__())
        await asyncio.sleep(random.random() / 100)
        opening.cancel()
        try:
            await opening
            await log.close()
        except asyncio.CancelledError:
            pass
        assert not [t for t in threading.enumerate() if t.name == "effectlog-engine"]


@effect(key="big:{number}")
async def big(number: int) -> str:
    return str(number) * 900_000


@durable_task
async def writes_big(count: int) -> int:
    return sum([len(await big(number)) for number in range(count)])


async def test_large_records_are_whole_or_absent_however_often_their_writer_is_cancelled(
    tmp_path: Path,
) -> None:
    async with EffectLog(str(tmp_path / "runs.db"), check_store=False) as log:
        task = writes_big.with_options(idempotency_key="one")
        for _ in range(15):
            call = asyncio.create_task(log.run(task, 6))
            await asyncio.sleep(random.random() / 20)
            call.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await call
        assert await log.run(task, 6) == 6 * 900_000
        (record,) = await log.list_runs()
    for effect_record in record.effects:
        assert effect_record.result == effect_record.key[-1] * 900_000
        assert effect_record.state == "completed"


@pytest.mark.parametrize("at", [1, 2])
async def test_a_log_is_closed_though_its_caller_is_cancelled(tmp_path: Path, at: int) -> None:
    before = set(threading.enumerate())
    log = await EffectLog(tmp_path / "runs.db", check_store=False).open()
    log._inline = set()  # Not weak, as when another thread still refers to the finished call.
    assert await log.run(note, "x") == "x"
    engines = [thread for thread in set(threading.enumerate()) - before if thread.name == ENGINE_THREAD]
    closing = asyncio.create_task(log.close())
    for _ in range(at):
        await asyncio.sleep(0)
    closing.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await closing
    for thread in engines:
        await asyncio.to_thread(thread.join, 20)
        assert not thread.is_alive()


async def test_a_refused_store_keeps_its_error_if_the_engines_thread_ends_during_the_close(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the GIL, that thread can drop its loop between two reads of the closing thread."""
    (tmp_path / "notes.txt").write_text("notes")
    log = EffectLog(tmp_path / "notes.txt")
    engine, signal_soon = type(log._engine), type(log._engine)._signal_soon
    (ended := asyncio.new_event_loop()).close()
    loops = [ended]

    class Ending:
        _signalled, _wake = False, asyncio.Event()
        _loop = property(lambda _: loops.pop() if loops else None)

    monkeypatch.setattr(engine, "_signal_soon", lambda self: (signal_soon(self), signal_soon(Ending())))
    with pytest.raises(StoreRefused, match="not an SQLite database"):
        await log.open()
    assert not loops


async def cancelled_at(number: int, call: Coroutine[Any, Any, Any], *, again: bool) -> bool:
    """Cancel the call at this await, and perhaps at each later one. Return whether it had that many."""
    awaits = 0

    @types.coroutine
    def counted() -> Generator[Any]:
        nonlocal awaits
        error = None
        with contextlib.suppress(StopIteration, asyncio.CancelledError):
            while True:
                awaited, error = call.throw(error) if error else call.send(None), None
                awaits += 1
                if awaits == number or (again and awaits > number):
                    task.cancel()
                try:
                    yield awaited
                except BaseException as raised:
                    error = raised

    async def main() -> None:
        await counted()

    await asyncio.wait([task := asyncio.create_task(main())])
    return awaits >= number


@pytest.mark.parametrize("again", [False, True], ids=["once", "again"])
@pytest.mark.parametrize("method", ["open", "close"])
async def test_the_log_opens_after_a_cancellation_at_any_await(
    tmp_path: Path, method: str, again: bool
) -> None:
    log = EffectLog(tmp_path / "runs.db", check_store=False)
    for number in itertools.count(1):
        if method == "close":
            await log.open()
            await log.run(note, "x")
            worker = await log.worker(tasks=[note]).__aenter__()
        if not await cancelled_at(number, getattr(log, method)(), again=again):
            break
        assert method == "open" or worker._loop is None, "the worker goes on"
        async with log:
            assert await asyncio.to_thread(note.once, "key", "x") == "x"
    await asyncio.to_thread(log.sync.close)
    assert number > 2


def paying(request: Any) -> Any:
    return durable_task(key="one", name=f"pays {request.__qualname__}")(effect(key="charge")(request))


@pytest.mark.slow
async def test_a_cancelled_scope_around_the_log_lets_the_request_finish(tmp_path: Path) -> None:
    async def charge() -> str:
        scope.cancel()
        await closing.wait()
        for _ in range(100):  # A cancelled close would interrupt the request within a few turns.
            await asyncio.sleep(0)
        return "ch_1"

    closing, log = asyncio.Event(), EffectLog(tmp_path / "runs.db")
    with anyio.CancelScope() as scope:
        async with log:
            try:
                await paying(charge)()
            finally:
                closing.set()
    async with log:
        assert [one.result for run in await log.list_runs() for one in run.effects] == ["ch_1"]


async def test_a_call_in_flight_ends_although_the_log_is_opened_again(tmp_path: Path) -> None:
    async def charge() -> None:
        sent.set()
        await asyncio.Event().wait()

    sent = asyncio.Event()
    async with EffectLog(tmp_path / "runs.db") as log:
        call = asyncio.create_task(paying(charge)())
        await sent.wait()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(log.close(), 0.05)
        await log.open()
        with pytest.raises(StoreClosed):
            await call


@pytest.mark.slow
def test_a_loop_that_ends_after_a_timeout_does_not_wait_for_the_request() -> None:
    async def charge() -> None:
        limits[0].reschedule(0)
        await asyncio.Event().wait()

    async def main() -> None:
        async with asyncio.timeout(None) as limit:
            limits.append(limit)
            await paying(charge)()

    limits: list[asyncio.Timeout] = []
    with EffectLog(":memory:", lease=3600), pytest.raises(TimeoutError):
        asyncio.run(main())
