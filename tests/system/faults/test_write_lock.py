"""Danger: somebody keeps a write transaction on the file open, and workers stay wedged after it has ended."""

from __future__ import annotations

import asyncio
import random
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import fault_app
import pytest
from support.allowed_warnings import allows
from support.fault_processes import Crew, judge, left, whole, write_locked
from support.polling import eventually

from effectlog import EffectLog, Retry, StoreError, durable_task, effect
from effectlog.store.sqlite import store as sqlite
from effectlog.store.sqlite.store import SqliteStore
from effectlog.testing import CountingDestination, MovableClock

pytestmark = allows("not-durable")

BUSY_TIMEOUT = 0.2
requested: list[str] = []
go_on = threading.Event()


@effect(key="{name}")
async def ask(name: str) -> str:
    requested.append(name)
    if name == "live":
        while not go_on.is_set():
            await asyncio.sleep(0.005)
    return name


@durable_task(retry=Retry(delay=0.0))
async def talk(first: str) -> list[str]:
    return [await ask(first), await ask(f"after {first}")]


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Keep a write transaction open, as a process would that was stopped in the middle of one."""
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        yield
        connection.execute("ROLLBACK")


async def test_live_effects_and_claims_go_on_by_themselves_once_it_is_free(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    requested.clear()
    go_on.clear()
    store = SqliteStore(tmp_path / "runs.db", busy_timeout=BUSY_TIMEOUT)
    async with EffectLog(store, lease=10.0) as log, log.worker():
        live = await log.enqueue(talk, "live")
        await eventually(lambda: requested, timeout=10)
        with locked(tmp_path / "runs.db"):
            go_on.set()  # The effect returns while nothing can be written.
            with pytest.raises(StoreError, match="store locked by another connection") as refused:
                await log.enqueue(talk, "refused")
            assert refused.value.transient
            await asyncio.sleep(3 * BUSY_TIMEOUT)
            assert requested == ["live"], "an effect started though its record could not be written"
            assert (await live.record()).attempts[0].ended_at is None
        assert await live.result(10) == ["live", "after live"]
        assert len((await live.record()).attempts) == 1
        later = await log.enqueue(talk, "later")
        assert await later.result(10) == ["later", "after later"]
        assert len(await log.list_runs()) == 2, "an enqueue that was refused left a run"
    assert requested == ["live", "after live", "later", "after later"]


@pytest.mark.slow
async def test_a_worker_whose_claims_fail_claims_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, movable_clock: MovableClock
) -> None:
    requested.clear()
    path = tmp_path / "runs.db"
    # Prepared, so that the worker's own start needs no more than a claim.
    async with EffectLog(SqliteStore(path, clock=movable_clock)) as other:
        run = await other.enqueue(talk.with_options(delay=0.5), "due in between")
        store = SqliteStore(path, busy_timeout=BUSY_TIMEOUT, clock=movable_clock)
        async with EffectLog(store) as log, log.worker():
            with locked(path):
                movable_clock.advance(1.0)
                await eventually(lambda: "the store can't be used for now" in caplog.text, timeout=10)
            assert await run.result(10) == ["due in between", "after due in between"]


@pytest.mark.slow
async def test_the_command_line_says_who_is_in_the_way_and_still_reads(tmp_path: Path) -> None:
    path = tmp_path / "runs.db"
    async with EffectLog(path) as log:
        run = await log.enqueue(talk, "x")
    with locked(path):
        command = [sys.executable, "-m", "effectlog"]
        reading, writing = [
            subprocess.Popen(
                [*command, verb, run.id, "--store", str(path)],
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
            for verb in ("show", "cancel")
        ]
        shown, nothing = await asyncio.to_thread(reading.communicate, timeout=30)
        assert (reading.returncode, nothing) == (0, "")
        assert "pending" in shown
        _, reason = await asyncio.to_thread(writing.communicate, timeout=30)
    assert writing.returncode == 1
    assert reason.startswith("effectlog: store locked by another connection")
    assert reason.count("\n") == 1


# Danger: a process that is stopped at the wrong moment keeps the others from working, or sends twice when
# it wakes.

LEASE = 0.8


async def serving(log: EffectLog, count: int) -> None:
    engine = log.run_service.engine
    await eventually(
        lambda: engine.read(engine.store.workers()), lambda workers: len(workers) >= count, timeout=30
    )


async def fewer_left(log: EffectLog) -> None:
    before = await left(log)
    await eventually(lambda: left(log), lambda count: not before or count < before, timeout=20)


@pytest.mark.slow
@pytest.mark.parametrize(
    "stops", [pytest.param(5), pytest.param(200, marks=[pytest.mark.long, pytest.mark.timeout(900)])]
)
async def test_peers_go_on_and_whoever_wakes_up_adds_nothing(
    crew: Crew, destination: CountingDestination, stops: int
) -> None:
    chance = random.Random(stops)
    made = 0
    async with EffectLog(crew.db) as log:
        for _ in range(3):
            crew.start("work", lease=LEASE, concurrency=4)
        await serving(
            log, 3
        )  # One that is still opening its log gives up where a stopped one keeps it from writing.
        for _ in range(stops):
            made += len(await log.enqueue_many(fault_app.sends, [()] * 20))
            with crew.paused(chance.choice(crew.alive)):
                # Shorter and longer than the lease: some wake up as owners, others as strangers.
                time.sleep(chance.uniform(0.0, 2 * LEASE))
                # Only one that is stopped in the middle of a commit, which takes a moment, keeps others from
                # writing.
                if not write_locked(crew.db):
                    await fewer_left(log)
        await eventually(lambda: left(log), lambda count: not count, timeout=60, interval=0.05)
        crew.stop_all()
        records = await log.list_runs(limit=made)
        assert len(records) == made
        extra = judge(records, destination)
    print(f"{stops} stops, {len(extra)} requests beyond the first")
    assert whole(crew.db)


async def test_the_writer_waits_for_a_lock_outside_of_sqlite(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In SQLite 3.54, asking a connection that waits inside stops the whole process, heartbeat included."""
    refusals, apply = asyncio.Queue[None](), sqlite.apply_batch
    loop = asyncio.get_running_loop()

    def noted(*how):
        try:
            return apply(*how)
        except sqlite3.OperationalError:
            loop.call_soon_threadsafe(refusals.put_nowait, None)
            raise

    monkeypatch.setattr(sqlite, "apply_batch", noted)
    store = SqliteStore(tmp_path / "runs.db", busy_timeout=60)
    async with EffectLog(store) as log:
        with locked(tmp_path / "runs.db"):
            enqueued = asyncio.ensure_future(log.enqueue(talk, "patient"))
            for _ in range(3):
                await asyncio.wait_for(refusals.get(), 20)
                assert store.open_in_this_process() is not None
        assert (await enqueued).created
