"""Danger: the store can't be written, and its run is called damaged, or the user's own process is blamed."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support.allowed_warnings import allows
from support.polling import eventually

from effectlog import EffectLog, RunState, durable_task, effect
from effectlog.errors import StoreTrouble
from effectlog.store import commands as c
from effectlog.store.rows import NewRun
from effectlog.store.sqlite.connection import translated
from effectlog.store.sqlite.store import SqliteStore

pytestmark = allows("not-durable")

WORKER = """
import asyncio, logging, sys
from effectlog import EffectLog, durable_task

@durable_task(name="t")
async def t() -> str:
    return "done"

async def main() -> None:
    logging.basicConfig(level=logging.INFO, stream=sys.stderr)
    async with EffectLog(sys.argv[1], check_store=False) as log, log.worker():
        print("ready", file=sys.stderr, flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


@contextlib.contextmanager
def a_worker(path: Path) -> Iterator[subprocess.Popen[str]]:
    """Leaves when its input ends; what it says is to be read from its stderr."""
    command = [sys.executable, "-c", WORKER, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def until_said(process: subprocess.Popen[str], *words: str) -> str:
    assert process.stderr is not None
    for line in process.stderr:
        if all(word in line for word in words):
            return line
    raise AssertionError(f"it never said {words}")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits another process")
async def test_a_takeover_that_the_system_refused_to_write_comes_as_soon_as_it_can(tmp_path: Path) -> None:
    import resource

    path = tmp_path / "runs.db"
    store = SqliteStore(path)
    await store.open()
    await store.apply([c.CreateRuns((NewRun(id="r", task="t", args=b"[[],{}]"),), "t")])
    await store.apply([c.Claim("gone", "gone", 600.0, (c.TaskLimit(("t",)),), 1)])
    with a_worker(path) as worker:
        until_said(worker, "ready")
        before = resource.prlimit(worker.pid, resource.RLIMIT_FSIZE, (1, resource.RLIM_INFINITY))
        await store.apply([c.Renew("gone", 0.05, (c.Fence("r", 1),))])
        said = until_said(worker, "could not read or write it")
        resource.prlimit(worker.pid, resource.RLIMIT_FSIZE, before)
        free = time.monotonic()
        await eventually(
            lambda: store.states(["r"]), lambda states: states["r"] is not RunState.RUNNING, timeout=20
        )
        took = time.monotonic() - free
    await store.close()
    assert "can't be taken over" not in said, "the run was blamed"
    assert "SQLITE_IOERR" in said
    assert took < 8.0


@pytest.mark.parametrize(
    "code",
    [sqlite3.SQLITE_IOERR, sqlite3.SQLITE_IOERR | 3 << 8, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_FULL],
)
def test_what_the_system_refuses_is_the_stores_trouble(code: int) -> None:
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = code
    assert translated(error, "x").reason is StoreTrouble.TAKES_NO_WRITES


@pytest.mark.slow
@pytest.mark.paced
@pytest.mark.parametrize("behind_a_record", [False, True])
async def test_a_lease_that_the_store_did_not_renew_is_logged_with_the_stores_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, behind_a_record: bool
) -> None:
    """Behind a record that is being retried, the renewal itself has not failed when the lease runs out."""
    began, locked = asyncio.Event(), asyncio.Event()

    @effect(key="first")
    async def first() -> None:
        if behind_a_record:
            began.set()
            await locked.wait()

    @durable_task(name=f"outlasts_its_lease.{behind_a_record}")
    async def outlasts_its_lease() -> None:
        began_before = began.is_set()
        await first()
        if not began_before:
            began.set()
            await asyncio.Event().wait()

    caplog.set_level(logging.DEBUG, "effectlog")  # Whoever reads warnings gets one line for the whole outage.
    path = tmp_path / "runs.db"
    store = SqliteStore(path, busy_timeout=0.1)
    async with EffectLog(store, lease=1.2, check_store=False) as log, log.worker():
        run = await log.enqueue(outlasts_its_lease)
        await asyncio.wait_for(began.wait(), 10)
        with closing(sqlite3.connect(path, isolation_level=None)) as connection:
            connection.execute("BEGIN IMMEDIATE")
            locked.set()
            await eventually(lambda: "no longer owns its run" in caplog.text, timeout=10)
            connection.execute("ROLLBACK")
        (told,) = [text for text in caplog.messages if "no longer owns its run" in text]
        await run.result(20)
    assert "the lease of 1.2 s ran out" in told
    (outage,) = [text for text in caplog.messages if "the store can't be used" in text]
    assert "locked by another connection" in outage
