"""Danger: what another process commits stays unseen, or seeing it costs a waiting worker a part of its
core."""

from __future__ import annotations

import asyncio
import sqlite3
import sys
import threading
import time
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from effectlog.store import commands as c
from effectlog.store.rows import NewRun
from effectlog.store.sqlite import connection as change_watch
from effectlog.store.sqlite import connection as inotify
from effectlog.store.sqlite.store import SqliteStore

SOON = 0.5
"""Seconds, for a busy machine; on an idle one it takes milliseconds."""


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[SqliteStore]:
    store = SqliteStore(tmp_path / "runs.db")
    await store.open()
    yield store
    await store.close()


def _commit(store: SqliteStore) -> float:
    """Somebody else commits; when."""
    with closing(sqlite3.connect(store._path)) as other, other:
        other.execute("UPDATE effectlog_migrations SET mark = ?", (str(time.monotonic()),))
    return time.monotonic()


async def _noticed(store: SqliteStore) -> float:
    """Seconds from a commit until the store tells of it."""
    waiting = asyncio.ensure_future(store.changed())
    await asyncio.sleep(2 * change_watch.POLL_INTERVAL)
    assert not waiting.done(), "told of a change that nobody made"
    committed = _commit(store)
    await waiting
    return time.monotonic() - committed


def _as_told_by(monkeypatch: pytest.MonkeyPatch, kind: str, folder: Path) -> None:
    if kind == "looking":
        monkeypatch.setattr(change_watch, "watch_writes", lambda _: None)
    elif kind == "deaf":
        (folder / "nobody writes here").touch()
        watch = inotify.watch_writes(str(folder / "nobody writes here"))
        monkeypatch.setattr(change_watch, "watch_writes", lambda _: watch)


@pytest.mark.timed
@pytest.mark.parametrize("kind", ["listening", "looking", "deaf"])
async def test_each_commit_is_noticed_however_it_is_told(
    store: SqliteStore, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, kind: str
) -> None:
    _as_told_by(monkeypatch, kind, tmp_path)
    await store.changed()  # Before the first look anything may have changed.
    first = await _noticed(store)
    assert first < SOON + (change_watch.SILENCE if kind == "deaf" else 0.0)
    later = [await _noticed(store) for _ in range(5)]
    print(f"first {first * 1000:.0f} ms, later {max(later) * 1000:.0f} ms")
    assert sorted(later)[2] < SOON, "it went on trusting a watch that tells nothing"


@pytest.mark.timed
async def test_a_commit_long_after_its_writes_is_noticed(store: SqliteStore) -> None:
    await store.changed()
    with closing(sqlite3.connect(store._path, isolation_level=None)) as other:
        other.execute("PRAGMA cache_size = 5")  # Pages go to the WAL before the commit.
        other.execute("BEGIN IMMEDIATE")
        other.execute("CREATE TABLE large (value BLOB)")
        other.execute("INSERT INTO large SELECT zeroblob(1000000)")
        waiting = asyncio.ensure_future(store.changed())
        await asyncio.sleep(0.3)
        assert not waiting.done()
        other.execute("COMMIT")
        async with asyncio.timeout(SOON):
            await waiting


@pytest.mark.timed
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells of writes")
async def test_a_commit_whose_write_was_told_of_with_another_ones_is_noticed(
    store: SqliteStore, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Two processes have written when the watch looks, and only the first one's commit can be seen by
    then."""
    told_of = tmp_path / "told of"
    told_of.touch()
    watch = inotify.watch_writes(str(told_of))
    monkeypatch.setattr(change_watch, "watch_writes", lambda _: watch)
    await store.changed()
    _commit(store)
    told_of.write_text("both have written", encoding="utf-8")
    await store.changed()
    await asyncio.sleep(0.2)
    assert await _noticed(store) < SOON


@pytest.mark.timed
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells of writes")
async def test_while_nobody_writes_nobody_looks(store: SqliteStore, monkeypatch: pytest.MonkeyPatch) -> None:
    looks = 0
    really = change_watch.data_version

    def counted(connection: Any) -> int:
        nonlocal looks
        looks += 1
        return really(connection)

    monkeypatch.setattr(change_watch, "data_version", counted)
    await store.changed()
    await asyncio.sleep(2 * change_watch.POLL_INTERVAL)
    before = looks
    await asyncio.sleep(1.5)
    assert looks - before <= 3


@pytest.mark.timed
async def test_closing_waits_for_no_watch(store: SqliteStore) -> None:
    await store.changed()
    begun = time.monotonic()
    await store.close()
    assert time.monotonic() - begun < SOON


linux_only = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports writes")


def _progress(number: int) -> list[c.Command]:
    return [c.ReportWorker(f"owner {number}", "worker", "host", 1, 1, tasks=("task",), claimed_at=None)]


def _news(number: int) -> list[c.Command]:
    return [c.CreateRuns((NewRun(f"run {number}", "task", b"{}"),), "task")]


@pytest.fixture
async def other(store: SqliteStore) -> AsyncIterator[SqliteStore]:
    other = SqliteStore(store._path)
    await other.open()
    yield other
    await other.close()


@linux_only
async def test_a_new_run_is_noticed_without_polling(
    store: SqliteStore, other: SqliteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("_FIRST_PAUSE", "_SECOND_LOOK", "_BUSY_PAUSE", "SILENCE"):
        monkeypatch.setattr(change_watch, name, 20.0)
    monkeypatch.setattr(change_watch, "POLL_INTERVAL", 30.0)
    await store.changed()
    async with asyncio.timeout(10):
        for number in range(5):
            await other.apply(_news(number))
            await store.changed()


@linux_only
async def test_only_commits_that_others_wait_for_are_announced(store: SqliteStore) -> None:
    writes = inotify.watch_writes(f"{store._path}-wal")
    assert writes is not None
    with closing(writes):
        assert not writes.wait(0, muted=True)
        await store.apply(_progress(1))
        assert not writes.any()
        await store.apply(_news(1))
        assert writes.any()
        with closing(sqlite3.connect(store._path)) as callers:
            await store.apply_within(callers, _news(2))
            assert writes.any()


async def test_a_commit_succeeds_and_is_noticed_if_it_cannot_be_announced(
    store: SqliteStore, other: SqliteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: str) -> None:
        raise PermissionError

    await store.changed()
    with monkeypatch.context() as patch:
        patch.setattr("os.utime", refuse)
        await other.apply(_news(1))
    async with asyncio.timeout(10):
        await store.changed()


async def test_own_commits_cause_no_polls_and_hide_no_other_commit(
    store: SqliteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(change_watch, "_FRESH", 30.0)
    monkeypatch.setattr(change_watch, "SILENCE", 30.0)
    await store.apply(_progress(0))
    await store.changed()
    await store.apply(_progress(1))
    threads = []
    really = change_watch.data_version

    def counted(connection: Any) -> int:
        threads.append(threading.current_thread().name)
        return really(connection)

    monkeypatch.setattr(change_watch, "data_version", counted)
    waiting = asyncio.ensure_future(store.changed())
    for number in range(50):
        await store.apply(_progress(number))
    assert "effectlog-sqlite-watch" not in threads
    assert not waiting.done()
    _commit(store)
    async with asyncio.timeout(10):
        while not waiting.done():
            await store.apply(_progress(0))


@linux_only
async def test_a_flood_of_announcements_is_reported_in_groups(
    store: SqliteStore, other: SqliteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(change_watch, "_BURST", 0)
    monkeypatch.setattr(change_watch, "_SECOND_LOOK", change_watch._BUSY_PAUSE)
    await store.changed()
    reports: list[None] = []
    monkeypatch.setattr(store._watcher, "notify", lambda: reports.append(None))
    begun = time.monotonic()
    for number in range(100):
        await other.apply(_news(number))
    assert len(reports) <= 5 + 2 * (time.monotonic() - begun) / change_watch._SPACING


@linux_only
async def test_a_transaction_without_writes_is_no_unreported_commit(
    store: SqliteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(change_watch, "_FRESH", 30.0)
    await store.apply([])
    await store.changed()
    await store.apply([])
    monkeypatch.setattr(change_watch, "SILENCE", 0.0)
    with closing(inotify.watch_writes(f"{store._path}-wal")) as writes:
        assert store._watcher._listen(writes), "it would poll from now on"
