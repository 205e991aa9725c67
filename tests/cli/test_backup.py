"""Danger: the backup before an upgrade migrates the store, so that the earlier build can use neither file."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import psycopg
import pytest
from support.postgres_server import copied_database
from support.released_stores import FOLDER, SAMPLES, restored
from support.terminal import Terminal


def dump(path: str | Path) -> list[str]:
    with closing(sqlite3.connect(path)) as connection:
        return list(connection.iterdump())


@pytest.mark.parametrize("build", [one.parent.name for one in SAMPLES if one.name == "sqlite"])
def test_the_store_is_unchanged_and_the_copy_has_its_schema(terminal: Terminal, build: str) -> None:
    store, copy = Path(restored(FOLDER / build / "sqlite", terminal.folder)), terminal.folder / "copy.db"
    content, rows = store.read_bytes(), dump(store)
    assert terminal.inside("backup", str(copy), "--store", str(store)).code == 0
    assert store.read_bytes() == content
    assert dump(copy) == rows


def test_a_postgres_store_is_refused_unchanged(terminal: Terminal, postgres_url: str) -> None:
    columns = "SELECT count(*) FROM information_schema.columns WHERE table_schema = 'effectlog'"
    with copied_database(postgres_url) as url:
        restored(FOLDER / "647e976" / "postgres", url)
        with psycopg.connect(url, autocommit=True) as connection:
            before = connection.execute(columns).fetchone()
            done = terminal.inside("backup", str(terminal.folder / "copy.db"), "--store", url)
            assert (done.code, "pg_dump" in done.err) == (1, True)
            assert connection.execute(columns).fetchone() == before


def test_a_missing_store_and_a_second_name_of_a_store_are_refused(terminal: Terminal) -> None:
    other, copy = terminal.folder / "other.db", terminal.folder / "copy.db"
    assert "there is no store" in terminal.inside("backup", str(copy), "--store", str(other)).err
    other.hardlink_to(restored(FOLDER / "647e976" / "sqlite", terminal.folder))
    assert "hard links" in terminal.inside("backup", str(copy), "--store", str(other)).err
    assert not copy.exists()
