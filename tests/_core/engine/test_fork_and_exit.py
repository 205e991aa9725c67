"""A log that is inherited by a fork or never closed: no hang, no damage, nothing acknowledged is lost."""

from __future__ import annotations

import asyncio
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from effectlog import EffectLog, StoreClosed, durable_task

pytestmark = [
    pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork"),
    pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning"),
]


@durable_task
def note(text: str) -> str:
    return text


def in_child(work: Callable[[], None]) -> int:
    """Fork, do the work in the child, and give its exit status; a child that hangs is an error."""
    pid = os.fork()
    if pid == 0:
        status = 1
        try:
            work()
            status = 0
        finally:
            os._exit(status)
    deadline = time.monotonic() + 10
    while time.monotonic() < deadline:
        done, status = os.waitpid(pid, os.WNOHANG)
        if done:
            return os.waitstatus_to_exitcode(status)
        time.sleep(0.002)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    raise AssertionError("the forked child hung")


async def test_a_forked_child_is_refused_at_once_and_may_open_its_own(tmp_path: Path) -> None:
    path = str(tmp_path / "runs.db")
    async with EffectLog(path, check_store=False) as log:
        await log.enqueue(note, "parent")

        def refused() -> None:
            with pytest.raises(StoreClosed, match="forked child"):
                log.sync.list_runs()
            log.sync.close()

        def opens_its_own() -> None:
            with EffectLog(path, check_store=False) as own:
                own.sync.enqueue(note, "child")

        assert await asyncio.to_thread(in_child, refused) == 0
        assert await asyncio.to_thread(in_child, opens_its_own) == 0
        await log.enqueue(note, "after")
        texts = [record.args["text"] for record in await log.list_runs()]
    assert sorted(texts) == ["after", "child", "parent"]
    with closing(sqlite3.connect(path)) as connection, connection:
        assert connection.execute("PRAGMA integrity_check").fetchone() == ("ok",)
    connection.close()


def test_the_blocking_log_of_a_parent_is_refused_in_its_child(tmp_path: Path) -> None:
    """The loop behind ``log.sync`` has no thread in the child, and nobody may wait for it."""
    path = str(tmp_path / "runs.db")
    with EffectLog(path, check_store=False) as log, log.sync.worker():
        run = log.sync.enqueue(note, "parent")

        def refused() -> None:
            for call in (lambda: log.sync.enqueue(note, "child"), log.sync.list_runs, run.record):
                with pytest.raises(StoreClosed, match="forked child"):
                    call()
            log.sync.close()

        def opens_its_own() -> None:
            with EffectLog(path, check_store=False) as own:
                own.sync.enqueue(note, "child")

        assert in_child(refused) == 0
        assert in_child(opens_its_own) == 0
        assert run.result(10) == "parent"
        assert sorted(record.args["text"] for record in log.sync.list_runs()) == ["child", "parent"]


@pytest.mark.slow
def test_forks_while_the_engine_writes_never_hang(tmp_path: Path) -> None:
    """Some child inherits whatever lock a thread held in that moment."""
    path = str(tmp_path / "runs.db")
    with EffectLog(path, check_store=False) as log:
        stop = threading.Event()

        def write() -> None:
            while not stop.is_set():
                log._engine.commit_sync()

        writers = [threading.Thread(target=write) for _ in range(2)]
        for writer in writers:
            writer.start()

        def child() -> None:
            with pytest.raises(StoreClosed):
                log._engine.commit_sync()
            with pytest.raises(StoreClosed):
                log._engine.call(asyncio.sleep(0))
            log._engine.close()

        try:
            assert [in_child(child) for _ in range(20)] == [0] * 20
        finally:
            stop.set()
            for writer in writers:
                writer.join()
        log.sync.enqueue(note, "alive")
        assert len(log.sync.list_runs()) == 1


FORGOTTEN = """
import asyncio, sys
from effectlog import EffectLog, durable_task

@durable_task(name="forgotten.note")
def note(text: str) -> str:
    return text

async def main() -> None:
    log = EffectLog(sys.argv[1], check_store=False)
    await log.__aenter__()
    await log.enqueue(note, "kept")
    if sys.argv[2] == "worker":
        await log.worker().__aenter__()
    if sys.argv[2] == "raise":
        raise RuntimeError("on the way")

def sync_main() -> None:
    log = EffectLog(sys.argv[1], check_store=False).__enter__()
    log.sync.enqueue(note, "kept")

sync_main() if sys.argv[2] == "sync" else asyncio.run(main())
"""


@pytest.mark.parametrize("how", ["plain", "worker", "raise", "sync"])
def test_a_forgotten_close_neither_hangs_nor_loses_what_was_acknowledged(tmp_path: Path, how: str) -> None:
    path = str(tmp_path / "runs.db")
    done = subprocess.run(
        [sys.executable, "-c", FORGOTTEN, path, how], capture_output=True, text=True, timeout=15, check=False
    )
    assert done.returncode == (1 if how == "raise" else 0), done.stderr
    if how != "raise":
        assert "Exception" not in done.stderr
        assert "Traceback" not in done.stderr
    with closing(sqlite3.connect(path)) as connection, connection:
        ((count,),) = connection.execute("SELECT count(*) FROM effectlog_runs")
    connection.close()
    assert count == 1


LAST_CALL = """
import sys
from effectlog import EffectLog
with EffectLog(sys.argv[1]) as log:
    pass
log.sync.list_runs()
"""


def test_a_program_that_ends_with_a_call_on_a_closed_log_is_told_one_thing(tmp_path: Path) -> None:
    asked = [sys.executable, "-c", LAST_CALL, str(tmp_path / "runs.db")]
    told = subprocess.run(asked, capture_output=True, text=True, timeout=60, check=False).stderr
    assert "StoreClosed" in told.splitlines()[-1]
    assert "never awaited" not in told


# Danger: a worker's child is forked, leaves the worker's block, and waits for ever for what goes on in its
# parent.


# The parent goes on only when the child is gone: a child that hangs is ended by its alarm.
PROGRAM = """
import asyncio, os, signal, sys
from effectlog import ConfigurationError, EffectLog, durable_task

path, how = sys.argv[1:]
parent = os.getpid()

@durable_task(name="forked.note")
def note(text: str) -> str:
    return text

def fork() -> None:
    pid = os.fork()
    if pid == 0:
        signal.alarm(10)
        if how.startswith("raise"):
            raise RuntimeError("in the child")
        if how.startswith("exit"):
            sys.exit(7)
        return
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    print("child", status, flush=True)

def sync_worker() -> None:
    with EffectLog(path, check_store=False) as log, log.sync.worker() as worker:
        assert log.sync.enqueue(note, "before").result(10) == "before"
        fork()
        if os.getpid() != parent:
            try:
                worker.drain()
            except ConfigurationError as error:
                assert "belongs to process" in str(error)
            else:
                raise AssertionError("drained in the child")
            return
        assert log.sync.enqueue(note, "after").result(10) == "after"

def sync_run() -> None:
    with EffectLog(path, check_store=False) as log:
        assert log.sync.run(note, "before") == "before"
        fork()
        if os.getpid() != parent:
            return
        assert log.sync.run(note, "after") == "after"

def reopened() -> None:
    log = EffectLog(path, check_store=False)
    with log, log.sync.worker():
        assert log.sync.run(note, "before") == "before"
    fork()
    with log, log.sync.worker():
        assert log.sync.run(note, "after") == "after"
        assert log.sync.enqueue(note, "later").result(10) == "later"

async def async_worker() -> None:
    async with EffectLog(path, check_store=False) as log, log.worker():
        assert await (await log.enqueue(note, "before")).result(10) == "before"
        assert await log.run(note, "here") == "here"
        fork()
        if os.getpid() == parent:
            assert await (await log.enqueue(note, "after")).result(10) == "after"
    if os.getpid() != parent:
        os._exit(0)  # What is left of asyncio's loop is shared with the parent, and closing it there would stop both.

def forgotten() -> None:
    log = EffectLog(path, check_store=False).__enter__()
    log.sync.worker().__enter__()
    assert log.sync.enqueue(note, "before").result(10) == "before"
    fork()

way = how.split()[-1]
asyncio.run(async_worker()) if way == "async" else {
    "sync": sync_worker, "run": sync_run, "reopened": reopened, "forgotten": forgotten
}[way]()
if os.getpid() != parent:
    sys.exit(0)
print("parent done")
"""

LEFT = {"leave": 0, "raise": 1, "exit": 7}
WAYS = [f"leave {way}" for way in ("sync", "run", "reopened", "async", "forgotten")]
WAYS += ["raise sync", "raise run", "exit sync", "exit forgotten"]


@pytest.mark.parametrize("how", WAYS)
def test_the_child_leaves_at_once_and_the_parent_works_on(tmp_path: Path, how: str) -> None:
    ended = _run(tmp_path, how)
    assert ended.stdout.splitlines() == [f"child {LEFT[how.split(maxsplit=1)[0]]}", "parent done"], (
        ended.stderr
    )
    assert ended.returncode == 0, ended.stderr
    assert "never awaited" not in ended.stderr
    assert "new thread" not in ended.stderr
    if not how.startswith("raise"):
        assert "Traceback" not in ended.stderr, ended.stderr


def _run(folder: Path, how: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PROGRAM, str(folder / "runs.db"), how],
        capture_output=True,
        text=True,
        timeout=20,
        check=False,
    )


FORKS_DURING_A_DELIVERY = """
import os, signal, sys
from effectlog._core.engine import batches

with batches._delivering:
    if os.fork() == 0:
        signal.alarm(10)
        batches.deliver([])
        os._exit(0)
sys.exit(os.wait()[1] != 0)
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_child_that_is_forked_during_a_delivery_does_not_hang() -> None:
    subprocess.run([sys.executable, "-c", FORKS_DURING_A_DELIVERY], check=True)
