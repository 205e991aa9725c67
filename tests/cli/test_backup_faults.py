"""Danger: a backup of a damaged store passes for a good one, or a full backup disk is blamed on the store."""

from __future__ import annotations

import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest
from support.terminal import Terminal

from effectlog import EffectLog, StoreError, durable_task


@durable_task(name="backup.pay", key="order:{order}")
def pay(order: str) -> str:
    return order


@pytest.fixture
def store(terminal: Terminal) -> Path:
    with terminal.log() as log:
        log.sync.enqueue_many(pay, [(f"A-{number}" + "x" * 100,) for number in range(300)])
    with closing(sqlite3.connect(terminal.store)) as connection:
        connection.execute("VACUUM")  # No unused copy of a key is left.
    return Path(terminal.store)


def zero_a_page(store: Path) -> None:
    with closing(sqlite3.connect(store)) as connection:
        ((page,),) = connection.execute(
            "SELECT rootpage FROM sqlite_schema WHERE name = 'effectlog_attempts'"
        )
        ((size,),) = connection.execute("PRAGMA page_size")
    with store.open("rb+") as file:
        file.seek((page - 1) * size)
        file.write(bytes(size))


def change_a_key_in_one_place(store: Path) -> None:
    """A repeat of the order may then miss its run."""
    store.write_bytes(store.read_bytes().replace(b"order:A-150x", b"order:Z-150x", 1))


def add_a_table_that_only_the_application_can_check(store: Path) -> None:
    with closing(sqlite3.connect(store)) as connection:
        connection.create_collation(
            "any_case", lambda a, b: (a.lower() > b.lower()) - (a.lower() < b.lower())
        )
        connection.executescript(
            "CREATE TABLE users (name TEXT COLLATE any_case UNIQUE); INSERT INTO users VALUES ('a'), ('B')"
        )


def copies(terminal: Terminal) -> list[str]:
    return [file.name for file in terminal.folder.glob("copy*")]


@pytest.mark.parametrize("damage", [zero_a_page, change_a_key_in_one_place])
def test_no_copy_of_a_damaged_store_is_kept(terminal: Terminal, store: Path, damage) -> None:
    damage(store)
    done = terminal.inside("backup", str(copy := terminal.folder / "copy.db"))
    assert (done.code, done.out) == (1, "")
    assert f"{store} is damaged (" in done.err
    assert f"{copy} was not made" in done.err
    with EffectLog(store, check_store=False) as log, pytest.raises(StoreError, match="is damaged"):
        log.sync.backup(copy)
    assert copies(terminal) == []


def test_the_applications_collation_neither_stops_a_backup_nor_its_check(
    terminal: Terminal, store: Path
) -> None:
    add_a_table_that_only_the_application_can_check(store)
    assert terminal.inside("backup", str(terminal.folder / "copy.db")).code == 0
    change_a_key_in_one_place(store)
    assert "is damaged" in terminal.inside("backup", str(terminal.folder / "copy2.db")).err
    assert copies(terminal) == ["copy.db"]


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no limit on the size of files")
def test_a_backup_that_does_not_fit_names_the_copy_and_works_with_more_room(
    terminal: Terminal, store: Path
) -> None:
    import resource

    def little_room() -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, 100_000))

    done = terminal("backup", "copy.db", preexec_fn=little_room, env={"PYTHONDONTWRITEBYTECODE": "1"})
    assert done.code == 1
    assert f"the copy {terminal.folder / 'copy.db'} can't be written" in done.err
    assert store.name not in done.err
    assert copies(terminal) == []
    assert terminal.inside("backup", str(terminal.folder / "copy.db")).code == 0
