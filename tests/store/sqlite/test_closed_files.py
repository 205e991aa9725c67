"""Danger: a closed store keeps a descriptor. macOS allows 256 of them, and Windows deletes no open file."""

from __future__ import annotations

import shutil
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import psutil
import pytest
from support.platforms import NO_MODES, WINDOWS, not_on_windows

from effectlog import EffectLog, StoreRefused, durable_task, effect
from effectlog.store.sqlite import SqliteStore, file_guard
from effectlog.testing import crash_matrix


@pytest.fixture(autouse=True, params=["as the system is", "without OFD locks"])
def _system(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "without OFD locks":
        monkeypatch.setattr(file_guard, "HAS_OFD_LOCKS", False)


@effect(key="charge")
def charge() -> int:
    return 7


@durable_task
def pays() -> int:
    return charge()


def is_let_go(folder: Path) -> bool:
    """Delete the folder, unless this process has a file in it open."""
    if not WINDOWS and [one for one in psutil.Process().open_files() if str(folder.resolve()) in one.path]:
        return False
    shutil.rmtree(folder)
    return True


def test_stores_that_are_closed_and_kept_hold_nothing(tmp_path: Path) -> None:
    (folder := tmp_path / "stores").mkdir()
    for name in ("a.db", "a.db", "b.db"):
        with EffectLog(folder / name) as log:
            assert log.sync.run(pays) == 7
    assert is_let_go(folder)


@pytest.mark.parametrize("first", [0, 1])
async def test_two_stores_on_one_file_may_close_in_any_order(tmp_path: Path, first: int) -> None:
    (folder := tmp_path / "stores").mkdir()
    stores = [SqliteStore(folder / "log.db") for _ in range(2)]
    for store in stores:
        await store.open()
    await stores.pop(first).close()
    await stores[0].set_mark("still open")
    await stores[0].close()
    assert is_let_go(folder)


def test_a_crash_matrix_leaves_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder := tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    report = crash_matrix(pays, faults=("stale owner",))
    assert len(report.results) > 1
    assert list(folder.iterdir()) == []
    assert is_let_go(folder)


def test_a_log_that_opens_and_closes_leaves_the_applications_lock(tmp_path: Path) -> None:
    """Another process that found the file unlocked would delete the WAL under the application."""
    path = tmp_path / "shop.db"
    with EffectLog(path):
        pass
    with closing(sqlite3.connect(path)) as own:
        own.execute("CREATE TABLE orders (id)")
        with EffectLog(path):
            pass
        reads = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).execute('ANALYZE').connection.close()"
        subprocess.run([sys.executable, "-c", reads, path], check=True)
        assert path.with_name("shop.db-wal").exists()


@pytest.mark.parametrize("content", [b"\n", b"notes", b"long notes\n" * 1000], ids=len)
def test_another_file_is_refused_unchanged_and_let_go(tmp_path: Path, content: bytes) -> None:
    (folder := tmp_path / "notes").mkdir()
    (path := folder / "notes.txt").write_bytes(content)
    with pytest.raises(StoreRefused, match="not an SQLite database"), EffectLog(path):
        pass
    assert (path.read_bytes(), list(folder.iterdir())) == (content, [path])
    assert is_let_go(folder)


@not_on_windows(NO_MODES)
def test_a_new_store_is_private(tmp_path: Path) -> None:
    with EffectLog(path := tmp_path / "log.db"):
        assert path.stat().st_mode & 0o777 == 0o600
