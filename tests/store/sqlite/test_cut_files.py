"""Danger: a cut or emptied file opens without some of its records, and paid orders are paid again."""

from __future__ import annotations

import os
import shutil
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import pytest
from support.child_processes import STORE, children
from support.terminal import Terminal

from effectlog import EffectLog, StoreError, StoreRefused, durable_task, effect
from effectlog.store.sqlite import database_file, file_guard

ORDERS = list(range(10))
KEYS = "effectlog_idempotency_keys"
OTHER_PAGE = "PRAGMA user_version = 1"
"""Writes only the file's first page."""
LAST_PAGE = f"UPDATE {KEYS} SET ended = 'x'; UPDATE {KEYS} SET ended = NULL"
charged: list[int] = []


@durable_task(key="order:{order}")
@effect(key="charge", in_doubt="hold")
def pay(order: int) -> None:
    charged.append(order)


@pytest.fixture(params=["as the system is", "without OFD locks"])
def _each_system(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "without OFD locks":
        monkeypatch.setattr(file_guard, "HAS_OFD_LOCKS", False)


def pay_all(path: Path) -> None:
    with EffectLog(path, check_store=False):
        for order in ORDERS:
            with suppress(StoreError):  # A service goes on after an order whose record is unreadable.
                pay(order)


def wal_of(path: Path) -> Path:
    return Path(f"{path}-wal")


def cut(path: Path, lost: int) -> None:
    os.truncate(path, path.stat().st_size - lost)


def files_beside(path: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in path.parent.iterdir() if file.is_file()}


def refusal(path: Path) -> str:
    """Return the message, after checking that nothing was charged and no file has changed."""
    before, message = files_beside(path), ""
    try:
        pay_all(path)
    except StoreRefused as error:
        message = str(error)
    assert charged == ORDERS
    assert files_beside(path) == before
    return message


@pytest.fixture
def original(tmp_path: Path) -> Path:
    """A closed store in which all orders are paid, and whose last page holds their keys."""
    charged.clear()
    pay_all(path := tmp_path / "original.db")
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        (creation,) = connection.execute("SELECT sql FROM sqlite_schema WHERE name = ?", (KEYS,)).fetchone()
        connection.executescript(
            f"CREATE TEMP TABLE kept AS SELECT * FROM {KEYS}; DROP TABLE {KEYS}; VACUUM; {creation};"
            f"INSERT INTO {KEYS} SELECT * FROM kept"
        )
    return path


def copy_during(original: Path, script: str, side: str = "-wal") -> Path:
    """Copy the store as a kill after the script would leave it."""
    path = original.with_name("orders.db")
    with closing(sqlite3.connect(original, isolation_level=None)) as connection:
        connection.executescript(script)
        for suffix in ("", side):
            shutil.copy(f"{original}{suffix}", f"{path}{suffix}")
    return path


@pytest.mark.usefixtures("_each_system")
@pytest.mark.parametrize("lost", [1, 512, 4095, 5000])
def test_a_cut_file_is_refused_until_it_is_copied_again(original: Path, lost: int) -> None:
    cut(path := shutil.copy(original, original.with_name("orders.db")), lost)
    assert "Copy the original again" in refusal(path)
    shutil.copy(original, path)
    pay_all(path)
    assert charged == ORDERS


@pytest.mark.parametrize("page_size", [512, 65_536])
def test_the_file_s_own_page_size_decides(original: Path, page_size: int) -> None:
    with closing(sqlite3.connect(original)) as connection:
        connection.executescript(f"PRAGMA journal_mode = DELETE; PRAGMA page_size = {page_size}; VACUUM")
    pay_all(original)
    cut(original, page_size // 2)
    assert "ends inside a page" in refusal(original)


def test_a_wal_without_the_cut_page_is_no_excuse(original: Path) -> None:
    cut(path := copy_during(original, OTHER_PAGE), 512)
    assert "ends inside a page" in refusal(path)


def test_a_frame_from_before_the_wal_s_restart_is_no_excuse(original: Path) -> None:
    cut(path := copy_during(original, f"VACUUM; PRAGMA wal_checkpoint(RESTART); {OTHER_PAGE}"), 512)
    assert "ends inside a page" in refusal(path)


def test_a_wal_that_ends_before_its_commit_is_no_excuse(original: Path) -> None:
    cut(path := copy_during(original, f"BEGIN; {LAST_PAGE}; CREATE TABLE later (id); COMMIT"), 512)
    cut(wal_of(path), 1)
    assert "ends inside a page" in refusal(path)


def test_a_finished_journal_is_no_excuse(original: Path) -> None:
    cut(path := copy_during(original, f"PRAGMA journal_mode = PERSIST; {OTHER_PAGE}", "-journal"), 512)
    assert "ends inside a page" in refusal(path)


SPILLED = (
    "PRAGMA journal_mode = DELETE; PRAGMA cache_size = 1; BEGIN; CREATE TABLE big AS SELECT zeroblob(1e5)"
)


@pytest.mark.parametrize(("script", "side"), [(LAST_PAGE, "-wal"), (SPILLED, "-journal")], ids=["wal", "hot"])
def test_a_page_that_a_crash_interrupted_is_completed(original: Path, script: str, side: str) -> None:
    cut(path := copy_during(original, script, side), 512)
    with EffectLog(path, check_store=False) as log:
        assert len(log.sync.list_runs()) == len([pay(order) for order in ORDERS])
    assert charged == ORDERS


def test_a_page_that_another_process_completes_meanwhile_is_accepted(
    original: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = original.read_bytes()
    cut(original, 512)
    monkeypatch.setattr(database_file, "_wal_has_page", lambda *_: not original.write_bytes(whole))
    pay_all(original)
    assert charged == ORDERS


def test_the_check_keeps_the_locks_of_the_application_s_connection(original: Path) -> None:
    writes = "import sqlite3; sqlite3.connect(sys.argv[1], timeout=0).execute('BEGIN IMMEDIATE')"
    with closing(sqlite3.connect(original, isolation_level=None)) as own:
        own.executescript("PRAGMA journal_mode = DELETE; BEGIN IMMEDIATE")
        database_file._check_not_cut(str(original))
        with children(writes, original) as (other,):
            assert "database is locked" in other.finish()[2]


@pytest.mark.usefixtures("_each_system")
@pytest.mark.parametrize("deleted", [False, True], ids=["emptied", "deleted"])
def test_a_wal_without_its_file_is_refused_until_the_file_is_back(original: Path, deleted: bool) -> None:
    path = copy_during(original, OTHER_PAGE)
    kept = path.rename(path.with_name("kept.db"))
    if not deleted:
        path.touch()
    assert "Put the original file back" in refusal(path)
    kept.replace(path)
    pay_all(path)
    assert charged == ORDERS


@pytest.mark.parametrize("left", [0, 10_000], ids=["emptied", "cut"])
def test_a_backup_replaces_a_lost_file(original: Path, left: int) -> None:
    backup = original.with_name("backup.db")
    assert Terminal(original.parent, str(original)).inside("backup", str(backup)).code == 0
    os.truncate(path := copy_during(original, OTHER_PAGE), left)
    assert "-wal file away and restore a backup" in refusal(path)
    wal_of(path).rename(path.with_name("kept"))
    shutil.copy(backup, path)
    pay_all(path)
    assert charged == ORDERS


def test_no_command_deletes_the_wal_of_an_emptied_file(original: Path) -> None:
    os.truncate(path := copy_during(original, OTHER_PAGE), 0)
    before = files_beside(path)
    compares, copies = ["doctor", "--module", "json"], ["backup", f"{path}.copy"]
    for command in (["migrate"], ["runs"], ["doctor"], ["check-store"], compares, copies):
        done = Terminal(path.parent).inside(*command)
        assert (done.code, "held a store" in done.out + done.err) == (1, True), command
        assert files_beside(path) == before, command


@pytest.mark.parametrize("suffixes", [[""], ["", "-wal"], ["-wal"]], ids=str)
def test_empty_files_become_a_new_store(tmp_path: Path, suffixes: list[str]) -> None:
    """Some builds of SQLite keep an empty WAL after the last connection has closed."""
    charged.clear()
    for suffix in suffixes:
        (tmp_path / f"orders.db{suffix}").touch()
    pay_all(tmp_path / "orders.db")
    assert charged == ORDERS


def test_a_store_that_another_process_creates_during_the_check_is_accepted(
    original: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, size = original.with_name("orders.db"), database_file.size

    def create_after_the_first_look(name: str) -> int:
        found = size(name)
        if not path.exists():
            copy_during(original, OTHER_PAGE)
        return found

    monkeypatch.setattr(database_file, "size", create_after_the_first_look)
    pay_all(path)
    assert charged == ORDERS


CREATES = """
async def create(path):
    store = SqliteStore(path)
    await store.open()
    await store.close()

for number in range(int(sys.argv[2])):
    say("ready")
    wait()
    asyncio.run(create(f"{sys.argv[1]}/{number}.db"))
"""


def test_processes_that_create_a_store_at_once_all_open_it(tmp_path: Path) -> None:
    rounds = 5
    with children(STORE + CREATES, tmp_path, rounds, count=2) as processes:
        for _ in range(rounds):
            assert [process.hear() for process in processes] == ["ready"] * 2
            for process in processes:
                process.go_on()
        assert [process.finish() for process in processes] == [(0, "", "")] * 2
