"""Danger: a task calls an effect in a transaction that it has open on the store's SQLite file.

Each waits for the other, nobody else can write, and no message names the line.
"""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import aiosqlite
import pytest
from support.allowed_warnings import allows
from support.callers import BLOCKING, from_sqlite3
from support.polling import eventually

from effectlog import EffectLog, Retry, current_attempt, current_log, durable_task, effect
from effectlog._core.engine import store_outage
from effectlog.store.sqlite import file_guard

# Leaving one open is the mistake that these tests make on purpose.
pytestmark = pytest.mark.filterwarnings("ignore:unclosed database:ResourceWarning")

FEW = 1.2
WRITING = [
    number for number, driver in enumerate(BLOCKING["sqlite"]) if not driver.__name__.endswith("_alone")
]
"""The drivers that write before the effect is called."""
sent: list[str] = []
waiting = threading.Event()


@effect(key="{name}")
def pay(name: str) -> str:
    sent.append(name)
    return name


@effect(key="{name}")
async def apay(name: str) -> str:
    sent.append(name)
    return name


@pytest.fixture(autouse=True)
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(store_outage, "LONGEST", FEW)
    sent.clear()
    waiting.clear()
    path = str(tmp_path / "shop.db")
    with contextlib.closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE orders (id TEXT, cents INTEGER)")
    return path


def orders(path: str) -> int:
    with contextlib.closing(sqlite3.connect(path)) as connection:
        return int(connection.execute("SELECT count(*) FROM orders").fetchone()[0])


ONCE_MORE = Retry(max_attempts=2, delay=0.0)


@durable_task(retry=ONCE_MORE)
def commits_late(path: str, driver: int) -> str:
    """On every driver whose connection was closed, or given back, by whoever leaves its block."""
    if current_attempt().number > 1:
        return pay("paid")
    with BLOCKING["sqlite"][driver](path):
        return pay("paid")


@durable_task(retry=ONCE_MORE)
def leaves_it_open(path: str) -> str:
    connection = sqlite3.connect(path)
    connection.execute("INSERT INTO orders VALUES ('a', 1)")
    if current_attempt().number > 1:
        connection.commit()
    paid = pay("paid")
    connection.close()
    return paid


@durable_task(retry=ONCE_MORE)
async def awaits(path: str) -> str:
    async with aiosqlite.connect(path) as connection:
        await connection.execute("INSERT INTO orders VALUES ('a', 1)")
        if current_attempt().number > 1:
            await connection.commit()
        return await apay("paid")


@durable_task(retry=ONCE_MORE)
def swallows(path: str) -> str:
    if current_attempt().number == 1:
        with from_sqlite3(path), contextlib.suppress(Exception):
            pay("another")
    return pay("paid")


async def failed_once(path: str, task: Any, *args: Any) -> str:
    """What the first attempt died of; the second one commits first, and pays once."""
    async with EffectLog(path) as log, log.worker():
        run = await log.enqueue(task, path, *args)
        assert await run.result(timeout=30) == "paid"
        first, second = (await run.record()).attempts
    assert (first.outcome, second.outcome, sent) == ("released", "succeeded", ["paid"])
    assert first.error is not None
    return first.error.message


@pytest.mark.slow
@pytest.mark.parametrize("driver", WRITING)
async def test_the_effect_fails_its_own_attempt_and_says_what_to_do(path: str, driver: int) -> None:
    told = await failed_once(path, commits_late, driver)
    assert f"effect {pay.__module__}.pay of run" in told
    assert "commit first" in told


@pytest.mark.slow
@pytest.mark.parametrize("task", [leaves_it_open, awaits, swallows])
async def test_the_attempt_fails_whatever_the_body_does_with_the_error(path: str, task: Any) -> None:
    assert "commit first" in await failed_once(path, task)


@pytest.mark.slow
async def test_the_attempt_fails_where_the_system_names_no_owner_of_a_lock(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on macOS. The search for an open transaction meets every object, and must evaluate none."""

    class Lazy:
        evaluated = False

        @property
        def __class__(self) -> type:  # As Django's settings and ``request.user`` have it.
            self.evaluated = True
            return Lazy

    lazy = Lazy()
    monkeypatch.setattr(file_guard, "HAS_OFD_LOCKS", False)
    assert "commit first" in await failed_once(path, leaves_it_open)
    assert not lazy.evaluated


@durable_task(retry=ONCE_MORE)
def makes_a_run(path: str) -> str:
    with contextlib.nullcontext() if current_attempt().number > 1 else from_sqlite3(path):
        current_log().sync.enqueue(other.with_options(idempotency_key="other"), "other")
    return pay("paid")


@durable_task
async def other(name: str) -> str:
    waiting.set()
    return await apay(name)


@pytest.mark.slow
async def test_enqueue_there_points_to_the_callers_transaction(path: str) -> None:
    async with EffectLog(path) as log, log.worker():
        run = await log.enqueue(makes_a_run, path)
        assert await run.result(timeout=30) == "paid"
        first, *_ = (await run.record()).attempts
    assert first.error is not None
    assert "log.within(connection)" in first.error.message


@pytest.mark.timed
async def test_who_merely_waits_beside_it_uses_up_no_attempt(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each suspect costs a collection, whose time depends on what earlier tests have left in this process.
    monkeypatch.setattr("gc.collect", lambda: 0)

    @durable_task(retry=Retry(max_attempts=1), name="innocent")
    async def innocent(number: int) -> str:
        if current_attempt().number == 1:
            await asyncio.to_thread(waiting.wait, 20)  # Until the other one has its transaction.
        return await apay(f"beside {number}")

    @durable_task(retry=ONCE_MORE, name="guilty")
    def guilty() -> str:
        if current_attempt().number > 1:
            return pay("paid")
        with from_sqlite3(path):
            waiting.set()
            time.sleep(0.3)  # The others are the first to wait.
            return pay("paid")

    async with EffectLog(path) as log, log.worker():
        beside = [await log.enqueue(innocent, number) for number in range(20)]
        for run in beside:
            await eventually(run.record, lambda record: record.state == "running")
        began = time.monotonic()
        assert await (await log.enqueue(guilty)).result(timeout=30) == "paid"
        assert [await run.result(timeout=30) for run in beside] == [f"beside {n}" for n in range(20)]
        took = time.monotonic() - began
        outcomes = {a.outcome for run in beside for a in (await run.record()).attempts}
    assert outcomes <= {"released", "succeeded"}
    assert took < store_outage.LONGEST + 5
    assert len(sent) == len(set(sent)) == 21


@contextlib.contextmanager
def another_process(path: str) -> Iterator[None]:
    code = f"""
import sqlite3
c = sqlite3.connect({path!r}, isolation_level=None)
c.execute("BEGIN IMMEDIATE")
print("begun", flush=True)
input()
c.execute("ROLLBACK")
"""
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stdin is not None
        assert process.stdout.readline() == "begun\n"
        yield
        process.stdin.write("\n")
        process.stdin.close()


@contextlib.contextmanager
def an_import(path: str) -> Iterator[None]:
    """One short transaction after the other, in this process."""
    over = threading.Event()

    def write() -> None:
        with contextlib.closing(sqlite3.connect(path)) as connection:
            while not over.is_set():
                connection.execute("INSERT INTO orders VALUES ('a', 1)")
                time.sleep(0.2)
                connection.commit()

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


@pytest.mark.slow
@pytest.mark.parametrize(
    "busy",
    # If the import takes the lock just after the started record, the effect returns early, and warns.
    [another_process, pytest.param(an_import, marks=allows("not-durable"))],
)
async def test_who_waits_for_others_goes_on_waiting(path: str, busy: Callable[..., Any]) -> None:
    async with EffectLog(path) as log, log.worker():
        run = await log.enqueue(other, "patient")
        with busy(path):
            await asyncio.sleep(2 * FEW)
        assert await run.result(timeout=30) == "patient"
        assert [attempt.outcome for attempt in (await run.record()).attempts] == ["succeeded"]


@pytest.mark.slow
@pytest.mark.timed
async def test_nobody_elses_write_fails_for_it(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """SQLite's drivers give up after five seconds, and so does an enqueue in another process."""
    monkeypatch.undo()
    longest, over = 0.0, threading.Event()

    def write() -> None:
        nonlocal longest
        with contextlib.closing(sqlite3.connect(path)) as connection:
            while not over.is_set():
                began = time.monotonic()
                with connection:
                    connection.execute("DELETE FROM orders")
                longest = max(longest, time.monotonic() - began)
                time.sleep(0.01)

    thread = threading.Thread(target=write)
    async with EffectLog(path) as log, log.worker():
        run = await log.enqueue(leaves_it_open, path)
        await asyncio.sleep(0.5)
        thread.start()
        assert await run.result(timeout=30) == "paid"
        over.set()
        thread.join()
    assert longest < 4.5
