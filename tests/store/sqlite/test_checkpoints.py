"""A checkpoint that begins while a commit starts the WAL anew takes committed runs with it.

SQLite up to 3.51.2 has that bug (https://sqlite.org/changes.html), and most systems ship such a one. So
no checkpoint may be at work while a commit of ours starts the WAL anew, whoever makes the checkpoint.
"""

from __future__ import annotations

import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest
from support.child_processes import STORE, children

from effectlog.store import commands as c
from effectlog.store.rows import NewRun
from effectlog.store.sqlite.database_file import reset_bug
from effectlog.store.sqlite.store import SqliteStore

linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has locks that hold a checkpoint off")


def checkpoint(connection: sqlite3.Connection) -> tuple[int, int, int]:
    """Whether it was kept out, the frames of the WAL, and how many of them are in the database."""
    kept_out, frames, copied = connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
    return kept_out, frames, copied


async def create(store: SqliteStore, name: str, size: int = 2) -> None:
    await store.apply([c.CreateRuns((NewRun(id=name, task="task", args=b"x" * size),), "task")])


@linux
async def test_no_checkpoint_begins_while_the_wal_is_started_anew(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "effectlog.db")
    await store.open()
    await create(store, "first", 100_000)
    with closing(sqlite3.connect(tmp_path / "effectlog.db")) as other:
        _, frames, copied = checkpoint(other)
        assert frames == copied > 25
        with store.transaction_sync() as transaction:
            assert checkpoint(other)[0] == 1, (
                "a checkpoint began beside a transaction that starts the WAL anew"
            )
            transaction.connection.execute("CREATE TABLE t (x)")
            transaction.commit()
        assert checkpoint(other) < (0, frames, frames), (
            "the WAL was not started anew, and would grow for ever"
        )
    await store.close()


CHECKPOINTING = """
import fcntl
index = open(sys.argv[1] + "-shm", "rb+")
fcntl.lockf(index, fcntl.LOCK_EX, 1, 121)  # What a connection holds during its checkpoint.
say("begun")
sys.stdin.readline()
"""


@linux
async def test_the_wal_is_not_started_anew_beside_a_checkpoint(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "effectlog.db")
    await store.open()
    await create(store, "first", 100_000)
    with closing(sqlite3.connect(tmp_path / "effectlog.db")) as other:
        _, frames, copied = checkpoint(other)
        assert frames == copied > 25
        with children(STORE + CHECKPOINTING, tmp_path / "effectlog.db") as (child,):
            assert child.hear() == "begun"
            await create(store, "second")
        assert checkpoint(other)[1] > frames, "the new WAL was begun under the eyes of a checkpoint"
        await create(store, "third")
        assert checkpoint(other)[1] < frames, "it stays so after the checkpoint"
    await store.close()


@pytest.mark.parametrize(
    ("version", "has_it"),
    [("3.40.1", True), ("3.44.6", False), ("3.50.7", False), ("3.51.2", True), ("3.51.3", False)],
)
def test_doctor_names_the_sqlite_that_has_the_bug(version: str, has_it: bool) -> None:
    said = reset_bug(tuple(map(int, version.split("."))))
    assert ("update to 3.51.3" in said, said == "not in this version") == (has_it, not has_it)


WRITING = """
async def main():
    store = SqliteStore(sys.argv[1])
    await store.open()
    end, acknowledged = time.monotonic() + 15, []
    while time.monotonic() < end:
        run = NewRun(f"{os.getpid()}-{len(acknowledged)}", "task", os.urandom(3000))
        await store.apply([c.CreateRuns((run,), "task")])
        acknowledged.append(run.id)
    say(" ".join(acknowledged))
    await store.close()

asyncio.run(main())
"""
CHECKPOINTS = """
import sqlite3
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
while True:
    connection.execute("PRAGMA wal_checkpoint").fetchall()
"""


@pytest.mark.long
async def test_a_program_that_checkpoints_without_end_costs_no_run(tmp_path: Path) -> None:
    path = tmp_path / "effectlog.db"
    store = SqliteStore(path)
    await store.open()
    await store.close()
    with children(CHECKPOINTS, path), children(STORE + WRITING, path, count=4) as writers:
        ended = [writer.finish() for writer in writers]
    assert [(status, err) for status, _, err in ended] == [(0, "")] * 4
    acknowledged = {run for _, out, _ in ended for run in out.split()}
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        stored = {run for (run,) in connection.execute("SELECT id FROM effectlog_runs NOT INDEXED")}
    assert stored == acknowledged
