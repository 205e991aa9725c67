"""Danger: the loop ends, or the log is closed, in the middle of work: a call hangs, or a thread outlives its
loop."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import random
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support.fault_processes import whole
from support.polling import eventually

from effectlog import (
    EffectLog,
    EffectLogError,
    NotApplied,
    Retry,
    RunState,
    StoreClosed,
    durable_task,
    effect,
)

AT_ONCE = 10.0
"""Seconds that an answer may take which is called immediate, on a machine that is busy; one that waits hangs.
"""


@effect(key="{number}")
async def write(number: int) -> str:
    return "x" * 10_000


@durable_task(retry=Retry(delay=0.0))
async def writes(count: int) -> int:
    return sum([len(await write(number)) for number in range(count)])


@durable_task(retry=Retry(delay=0.0))
def writes_in_a_thread() -> int:
    return 1


def ours() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if "effectlog" in thread.name}


@pytest.mark.slow
@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("how", ["an exception", "a cancellation of everything"])
@pytest.mark.parametrize("rounds", [8, pytest.param(100, marks=[pytest.mark.long, pytest.mark.timeout(300)])])
def test_a_loop_that_ends_during_heavy_writes_ends_cleanly(
    tmp_path: Path, rounds: int, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    before = ours()

    async def main(path: Path, after: float) -> None:
        async with EffectLog(path, check_store=False) as log, log.worker():
            await log.enqueue_many(writes, [(100,)] * 10)
            await log.enqueue_many(writes_in_a_thread, [()] * 10)
            await asyncio.sleep(after)
            if how == "an exception":
                raise KeyboardInterrupt
            for task in asyncio.all_tasks():
                task.cancel()
            await asyncio.sleep(10)

    for number in range(rounds):
        path = tmp_path / f"{number}.db"
        with pytest.raises(KeyboardInterrupt if how == "an exception" else asyncio.CancelledError):
            asyncio.run(main(path, 0.3 * number / rounds))
        assert ours() <= before, "a thread outlives its loop"  # One of an earlier test may end meanwhile.
        assert whole(path)
        path.unlink()
    assert "Event loop is closed" not in caplog.text
    assert "never retrieved" not in caplog.text


def test_a_loop_that_ends_without_closing_the_log_loses_nothing_acknowledged(tmp_path: Path) -> None:
    acknowledged: list[str] = []
    logs: list[EffectLog] = []

    async def main() -> None:
        log = EffectLog(tmp_path / "runs.db", check_store=False)
        logs.append(await log.__aenter__())
        tasks = [asyncio.ensure_future(log.enqueue(writes, 3)) for _ in range(50)]
        for task in asyncio.as_completed(tasks):
            acknowledged.append((await task).id)
            if len(acknowledged) == 20:
                return

    asyncio.run(main())
    asyncio.run(logs[0].close())
    with closing(sqlite3.connect(tmp_path / "runs.db")) as connection:
        stored = {run_id for (run_id,) in connection.execute("SELECT id FROM effectlog_runs")}
    assert set(acknowledged) <= stored


def uses(log: EffectLog) -> dict[str, Callable[[], Awaitable[object]]]:
    """Everything that a log can be asked."""
    return {
        "enqueue": lambda: log.enqueue(writes, 1),
        "enqueue_many": lambda: log.enqueue_many(writes, [(1,)]),
        "emit": lambda: log.emit("event", 1),
        "run": lambda: log.run(writes, 1),
        "get_run": lambda: log.get_run("x"),
        "list_runs": log.list_runs,
        "cancel_runs": lambda: log.cancel_runs(state="pending"),
        "retry_runs": lambda: log.retry_runs(state="failed"),
        "purge": lambda: log.purge(1.0),
        "resolve": lambda: log.resolve("x", "k", NotApplied(), by="me"),
        "worker": lambda: log.worker().__aenter__(),
        "serve": lambda: log.worker().serve(),
    }


@pytest.mark.parametrize("name", list(uses(EffectLog(":memory:"))))
async def test_use_after_close_is_refused_at_once(tmp_path: Path, name: str) -> None:
    log = EffectLog(tmp_path / "runs.db", check_store=False)
    for open_and_close in (False, True):  # Also of a log that was never open.
        if open_and_close:
            async with log:
                pass
        began = time.monotonic()
        with pytest.raises(StoreClosed):
            await uses(log)[name]()
        assert time.monotonic() - began < AT_ONCE


async def test_handles_of_a_closed_log_are_refused_at_once(tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "runs.db", check_store=False) as log:
        run = await log.enqueue(writes, 1)
        waiting = asyncio.ensure_future(run.result())
        await asyncio.sleep(0.05)
    began = time.monotonic()
    for use in (lambda: waiting, run.result, run.record, run.cancel, run.retry):
        with pytest.raises(StoreClosed):
            await use()
    assert time.monotonic() - began < AT_ONCE


async def test_calls_beside_a_close_are_answered_one_way_or_the_other(tmp_path: Path) -> None:
    answers: list[object] = []
    for number in range(20):
        log = EffectLog(tmp_path / f"{number}.db", check_store=False)
        await log.__aenter__()
        names = [name for name in uses(log) if name not in ("worker", "serve", "run")]
        before = [asyncio.ensure_future(uses(log)[name]()) for name in names]
        for _ in range(number % 10):
            await asyncio.sleep(0)
        close = asyncio.ensure_future(log.close())
        for _ in range(number // 2):
            await asyncio.sleep(0)
        beside = [asyncio.ensure_future(uses(log)[name]()) for name in names]
        _, pending = await asyncio.wait([close, *before, *beside], timeout=10)
        assert not pending, "a call beside a close was never answered"
        answers += await asyncio.gather(*before, *beside, return_exceptions=True)
    refused = [answer for answer in answers if isinstance(answer, StoreClosed)]
    assert all(
        not isinstance(answer, BaseException) or isinstance(answer, EffectLogError) for answer in answers
    )
    assert 0 < len(refused) < len(answers), "nothing came too late, or everything, so nothing was tried"


def test_the_sync_face_of_a_closed_log_is_refused_at_once(tmp_path: Path) -> None:
    log = EffectLog(tmp_path / "runs.db", check_store=False)
    with log:
        run = log.sync.enqueue(writes, 1)
    began = time.monotonic()
    for use in (run.record, run.result, log.sync.list_runs, lambda: log.sync.enqueue(writes, 1)):
        with pytest.raises(StoreClosed):
            use()
    assert time.monotonic() - began < AT_ONCE
    log.sync.close()


# Danger: a caller is cancelled in the middle of a write, and leaves half of a record or the write lock
# behind.

LARGE = "x" * 200_000
LONGEST_WAIT = 2.0
"""Seconds: many times what one write takes on a busy machine, and far below the busy timeout."""

NEIGHBOUR = """
import json, select, sqlite3, sys, time
connection = sqlite3.connect(sys.argv[1], timeout=30, isolation_level=None)
longest, count = 0.0, 0
connection.execute("CREATE TABLE neighbour (number)")
print("ready", flush=True)
while not select.select([sys.stdin], [], [], 0.002)[0]:
    began = time.monotonic()
    connection.execute("BEGIN IMMEDIATE")
    connection.execute("INSERT INTO neighbour VALUES (?)", (count,))
    connection.execute("COMMIT")
    longest, count = max(longest, time.monotonic() - began), count + 1
print(json.dumps([longest, count]))
"""


@effect(key="large:{number}")
async def large(number: int) -> str:
    return LARGE


@durable_task(retry=Retry(delay=0.0))
async def writes_large(text: str) -> int:
    return sum([len(await large(number)) for number in range(3)])


@contextlib.contextmanager
def neighbour(path: Path) -> Iterator[subprocess.Popen[str]]:
    """Another process that takes the write lock again and again, and tells how long it waited at most."""
    process = subprocess.Popen(
        [sys.executable, "-c", NEIGHBOUR, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def written_beside(path: Path) -> int:
    with closing(sqlite3.connect(path)) as connection:
        return int(connection.execute("SELECT count(*) FROM neighbour").fetchone()[0])


async def after(steps: int, task: asyncio.Task[object]) -> None:
    """Cancel the task at its n-th await, or so."""
    for _ in range(steps):
        if task.done():
            break
        await asyncio.sleep(0)
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


@pytest.mark.parametrize(
    "rounds", [40, pytest.param(500, marks=[pytest.mark.long, pytest.mark.timeout(600)])]
)
async def test_every_record_is_whole_or_absent_and_nobody_waits_long(tmp_path: Path, rounds: int) -> None:
    path = tmp_path / "runs.db"
    chance = random.Random(rounds)
    async with EffectLog(path, check_store=False) as log:
        with neighbour(path) as other:
            number = 0
            # On until the neighbour has written as often as it takes to prove anything.
            while number < rounds or written_beside(path) <= rounds / 4:
                number += 1
                call = log.enqueue(writes_large, LARGE) if number % 2 else log.run(writes_large, LARGE)
                await after(chance.choice([number % 60, 10 * (number % rounds)]), asyncio.ensure_future(call))
            out, _ = other.communicate("stop\n", timeout=20)
        longest, count = json.loads(out)
        assert count > rounds / 4, "the neighbour got to write too seldom to prove anything"
        assert longest < LONGEST_WAIT, "a cancelled call kept the file locked"
        assert {run.state for run in await log.list_runs(limit=10_000)} <= {
            RunState.PENDING,
            RunState.SUCCEEDED,
        }
        async with log.worker(concurrency=8):  # What was stored goes on, whatever happened to its caller.
            for run in await log.list_runs(limit=10_000):
                assert await (await log.get_run(run.id)).result(30) == 3 * len(LARGE)
    with closing(sqlite3.connect(path)) as connection:
        for table, column in (("runs", "args"), ("effects", "result")):
            sizes = f"SELECT DISTINCT length({column}) FROM effectlog_{table}"
            assert len(connection.execute(sizes).fetchall()) == 1, f"a cut {column} is stored"
    assert whole(path)


async def test_a_thread_that_outlives_its_worker_logs_no_lost_future(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    inside, go, threads = threading.Event(), threading.Event(), []

    @effect(key="slow", in_doubt="resend")
    def slow() -> None:
        threads.append(threading.current_thread())
        inside.set()
        go.wait(60)

    @durable_task
    def outlives() -> None:
        slow()

    gc.collect()
    caplog.clear()
    async with EffectLog(tmp_path / "runs.db", lease=1.0) as log:
        async with log.worker() as worker:
            run = await log.enqueue(outlives)
            assert await asyncio.to_thread(inside.wait, 30)
            await worker.release()
        inside.clear()
        async with log.worker():  # It takes the run over when the lease has ended.
            assert await asyncio.to_thread(inside.wait, 30)
            go.set()
            await run.result(30)
        for thread in threads:
            await asyncio.to_thread(thread.join)
    del worker, log, run
    gc.collect()
    assert "never retrieved" not in caplog.text


async def test_an_error_of_a_thread_that_outlives_its_worker_names_its_run(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    inside, go, threads = threading.Event(), threading.Event(), []

    @durable_task
    def fails_late() -> None:
        threads.append(threading.current_thread())
        inside.set()
        go.wait(60)
        raise ValueError("a late mistake")

    async with EffectLog(tmp_path / "runs.db") as log, log.worker() as worker:
        run = await log.enqueue(fails_late)
        assert await asyncio.to_thread(inside.wait, 30)
        await worker.release()
    go.set()
    await asyncio.to_thread(threads[0].join)
    # The event loop writes the line, perhaps only after the thread has ended.
    (line,) = await eventually(lambda: [one for one in caplog.records if "late mistake" in one.getMessage()])
    assert (line.name, line.levelname, line.run_id) == ("effectlog", "WARNING", run.id)
