"""Danger: a store goes away and comes back, and the log says it in every second, or not at all."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support.polling import eventually
from support.postgres_server import Server

from effectlog import EffectLog, StoreError, current_attempt, durable_task
from effectlog._core.engine import store_outage
from effectlog.errors import StoreTrouble
from effectlog.store.sqlite.store import SqliteStore

AWAY, BACK = "the store can't be used for now", "the store can be used again after"


@durable_task(name="outage.quick")
def quick() -> int:
    return 7


under_way: set[str] = set()


@durable_task(name="outage.taken")
async def taken() -> None:
    here = current_attempt()
    if here.number > 1:
        return
    under_way.add(here.run_id)
    try:
        await asyncio.Event().wait()
    finally:
        under_way.remove(here.run_id)


@pytest.fixture(autouse=True)
def _soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_outage, "WARN_AFTER", 0.3)


def warned(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


async def until_said(caplog: pytest.LogCaptureFixture, what: str) -> None:
    await eventually(lambda: any(what in line for line in warned(caplog)), timeout=30)


async def survive(
    log: EffectLog, caplog: pytest.LogCaptureFixture, begin: Callable[[], object], end: Callable[[], object]
) -> None:
    """An outage that lasts for some tries after it was told."""
    await asyncio.to_thread(begin)
    await until_said(caplog, AWAY)
    # Behind a commit that the outage has cut off, this waits until the store is back.
    asking = asyncio.ensure_future(log.enqueue(quick))
    await asyncio.sleep(1.5)
    await asyncio.to_thread(end)
    with contextlib.suppress(StoreError):
        await asking
    await until_said(caplog, BACK)
    assert await (await log.enqueue(quick)).result(timeout=30) == 7
    away, back = warned(caplog)
    assert AWAY in away
    assert BACK in back


@pytest.mark.postgres
@pytest.mark.slow
async def test_a_server_that_stops_and_starts_is_two_lines(caplog: pytest.LogCaptureFixture) -> None:
    server = await asyncio.to_thread(Server().start)
    try:
        async with EffectLog(server.url, lease=2.0) as log, log.worker():
            assert await (await log.enqueue(quick)).result(timeout=30) == 7
            await survive(log, caplog, server.stop, server.start)
    finally:
        await asyncio.to_thread(server.stop, how=signal.SIGQUIT)


@pytest.mark.slow
async def test_a_file_that_others_lock_is_two_lines(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "runs.db"
    store = SqliteStore(path, busy_timeout=0.05)
    with closing(sqlite3.connect(path, isolation_level=None, check_same_thread=False)) as other:
        async with EffectLog(store, lease=0.6) as log, log.worker():  # The worker reports itself often.
            await survive(
                log, caplog, lambda: other.execute("BEGIN IMMEDIATE"), lambda: other.execute("ROLLBACK")
            )


@pytest.mark.slow
async def test_runs_that_an_outage_takes_are_counted_and_not_each_told(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "runs.db"
    store = SqliteStore(path, busy_timeout=0.05)
    with closing(sqlite3.connect(path, isolation_level=None, check_same_thread=False)) as other:
        async with EffectLog(store, lease=0.6) as log, log.worker():
            runs = await log.enqueue_many(taken, [()] * 20)
            await eventually(lambda: len(under_way) >= len(runs))
            other.execute("BEGIN IMMEDIATE")
            await eventually(lambda: not under_way)
            other.execute("ROLLBACK")
            for run in runs:
                await run.result(timeout=30)
            await until_said(caplog, BACK)
    away, back = warned(caplog)
    assert AWAY in away
    assert "20 attempts lost the run meanwhile" in back


async def test_an_idle_worker_says_that_its_store_does_not_answer(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A driver tries to reach its server for long, and reports nothing meanwhile."""
    monkeypatch.setattr(store_outage, "SILENT_AFTER", 0.35)  # More than WARN_AFTER, as it is.
    there = asyncio.Event()
    there.set()

    async def come_back() -> None:
        there.set()

    class Reaching(SqliteStore):
        async def due(self, tasks: Any) -> Any:
            await there.wait()
            return await super().due(tasks)

    async with EffectLog(Reaching(tmp_path / "runs.db")) as log, log.worker():
        assert await (await log.enqueue(quick)).result(timeout=30) == 7
        there.clear()
        await until_said(caplog, AWAY)
        await log._engine.read(come_back())
        await until_said(caplog, BACK)
    assert "no answer for" in warned(caplog)[0]


def test_what_counts_and_how_often(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr(store_outage, "time", SimpleNamespace(monotonic=lambda: now[0]))
    heard = store_outage.Outage()

    def after(seconds: float, what: str, error: StoreError | None, tried: float | None = None) -> int:
        now[0] += seconds
        began = None if tried is None else now[0] - tried
        heard.answered(what) if error is None else heard.failed(what, error, began)
        return len(warned(caplog))

    lost = StoreError("no server", transient=True)
    full = StoreError("the disk is full", transient=False, reason=StoreTrouble.TAKES_NO_WRITES)
    locked = StoreError("a run", transient=True, reason=StoreTrouble.RUN_LOCKED)
    defect = StoreError("no such table", transient=False)
    for error in (locked, defect):
        assert [after(1, "write", error) for _ in range(3)] == [0, 0, 0], "it is not the whole store's"
    assert [after(0.2, "write", lost), after(0.05, "write", None), after(0.2, "write", lost)] == [0, 0, 0]
    assert after(0, "write", None) == 0, "short troubles are no news"
    assert [after(0.2, "write", full) for _ in range(4)] == [0, 0, 1, 1]
    assert after(0.2, "read", None) == 1, "reads go on where the disk is full"
    assert after(0.2, "write", None) == 2
    assert after(9, "write", None) == 2
    assert after(0.2, "write", lost, tried=9) == 2, "others were answered while this one was tried"
    assert after(0.1, "write", None) == 2
    assert after(9, "write", lost, tried=9) == 3, "a store that tries by itself says so late enough"
