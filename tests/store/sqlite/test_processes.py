"""A forked child must not damage its parent's file, and a forgotten close must neither hang nor lose
anything."""

from __future__ import annotations

import gc
import sqlite3
import threading
from contextlib import closing
from pathlib import Path

import pytest
from support.child_processes import STORE, children
from support.platforms import NO_FORK, not_on_windows

from effectlog.store.protocol import RunFilter
from effectlog.store.sqlite import SqliteStore

FORKING = """
import warnings

warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)

async def child(store):
    for use in (store.apply([]), store.get("x"), store.changed()):
        try:
            await use
        except StoreClosed as error:
            assert "forked child" in str(error), error
        else:
            raise SystemExit("the child could use its parent's store")
    await store.close()
    own = SqliteStore(sys.argv[1])
    await own.open()
    await own.apply([c.CreateRuns((NewRun("of the child", "task", b"[]"),), "task")])
    await own.close()

async def main():
    store = SqliteStore(sys.argv[1])
    await store.open()
    await store.apply([c.CreateRuns((NewRun("before", "task", b"[]"),), "task")])
    return store

loop = asyncio.new_event_loop()
store = loop.run_until_complete(main())
pid = os.fork()
if pid == 0:
    asyncio.set_event_loop(None)
    asyncio.run(child(store))
    if sys.argv[2] == "hard":
        os._exit(0)
    sys.exit(0)
_, status = os.waitpid(pid, 0)
assert status == 0, status
loop = asyncio.new_event_loop()  # The child has closed the other's epoll at its end: both processes share it.
for n in range(20):
    run = NewRun(f"after-{n}", "task", b"x" * 10_000)
    loop.run_until_complete(store.apply([c.CreateRuns((run,), "task")]))
loop.run_until_complete(store.close())
loop.close()
"""

FORGETFUL = """
async def main():
    store = SqliteStore(sys.argv[1])
    await store.open()
    await store.apply([c.CreateRuns((NewRun("acknowledged", "task", b"[]"),), "task")])
    if sys.argv[2] == "kept":
        globals()["kept"] = store

asyncio.run(main())
"""


def runs_in(path: Path) -> set[str]:
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return {run_id for (run_id,) in connection.execute("SELECT id FROM effectlog_runs")}


@pytest.mark.parametrize("end", ["hard", "soft"])
@not_on_windows(NO_FORK)
def test_a_forked_child_is_told_and_the_file_stays_whole(tmp_path: Path, end: str) -> None:
    path = tmp_path / "effectlog.db"
    with children(STORE + FORKING, path, end) as (child,):
        status, _, err = child.finish()
    assert (status, err) == (0, "")
    assert runs_in(path) == {"before", "of the child", *(f"after-{n}" for n in range(20))}


@pytest.mark.parametrize("how", ["dropped", "kept"])
def test_a_forgotten_close_neither_hangs_nor_loses_what_was_acknowledged(tmp_path: Path, how: str) -> None:
    path = tmp_path / "effectlog.db"
    with children(STORE + FORGETFUL, path, how) as (child,):
        status, _, err = child.finish()
    assert status == 0, err
    assert runs_in(path) == {"acknowledged"}


async def test_a_store_that_nobody_closed_leaves_no_thread() -> None:
    before = set(threading.enumerate())
    store = SqliteStore(":memory:")
    await store.open()
    threads = set(threading.enumerate()) - before
    assert threads
    del store
    gc.collect()
    for thread in threads:
        thread.join(10)
        assert not thread.is_alive()


# Processes that meet on one file must not lose each other's writes, and none of them may see a lock.

PROCESSES, RUNS = 16, 5

# One interpreter, forked before it has opened anything: starting sixteen would take most of the time.
CROWD = f"""
async def main():
    store = SqliteStore(sys.argv[1])
    await store.open()
    for n in range({RUNS}):
        run = NewRun(f"{{os.getpid()}}-{{n}}", "task", b"[]")
        await store.apply([c.CreateRuns((run,), "task", "shared" if n == 0 else None)])
    claim = c.Claim(str(os.getpid()), "worker", 60.0, (c.TaskLimit(("task",)),), 3)
    while (claimed := (await store.apply([claim]))[0]).runs:
        say(" ".join(run.row.id for run in claimed.runs))
    await store.close()

ready, go = os.pipe()
pids = []
for _ in range({PROCESSES}):
    pids.append(os.fork())
    if pids[-1] == 0:
        os.close(go)
        os.read(ready, 1)  # Returns for all of them at the same time, when the other end is closed.
        asyncio.run(main())
        sys.exit(0)
os.close(go)
statuses = [os.waitpid(pid, 0)[1] for pid in pids]
assert statuses == [0] * {PROCESSES}, statuses
"""


@pytest.mark.slow
async def test_sixteen_processes_open_a_missing_file_at_once_and_write_to_it(tmp_path: Path) -> None:
    path = tmp_path / "effectlog.db"
    with children(STORE + CROWD, path) as (crowd,):
        status, out, err = crowd.finish()
    assert (status, err) == (0, "")
    claimed = out.split()
    store = SqliteStore(path)
    await store.open()
    stored = [run.row.id for run in await store.find(RunFilter(limit=1000))]
    await store.close()
    assert len(stored) == PROCESSES * (RUNS - 1) + 1, "runs were lost, or one key created several"
    assert sorted(claimed) == sorted(stored), "a run was claimed twice, or by nobody"
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert connection.execute("SELECT count(*) FROM effectlog_migrations").fetchone()[0] >= 1
