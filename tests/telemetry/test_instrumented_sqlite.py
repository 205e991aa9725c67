"""OpenTelemetry's instrumentation makes ``sqlite3.connect`` return a proxy of the connection."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from opentelemetry.instrumentation.sqlite3 import SQLite3Instrumentor

from effectlog import EffectLog, current_transaction, durable_task, effect
from effectlog.store.caller_locks import holds_write_lock


@pytest.fixture
def path(tmp_path: Path) -> Iterator[Path]:
    SQLite3Instrumentor().instrument()
    yield tmp_path / "shop.db"
    SQLite3Instrumentor().uninstrument()


@durable_task(name="instrumented.book")
@effect(key="book", transactional=True)
def book() -> None:
    current_transaction().cursor().execute("CREATE TABLE booked AS SELECT 1")


def test_a_backup_has_what_the_callers_and_the_effects_transactions_wrote(path: Path) -> None:
    with EffectLog(path) as log, closing(sqlite3.connect(path)) as connection:
        assert type(connection) is not sqlite3.Connection
        with connection:
            run = log.sync.within(connection).enqueue(book)
        with log.sync.worker():
            run.result(timeout=30)
        log.sync.backup(path.with_name("copy.db"))
    with closing(sqlite3.connect(path.with_name("copy.db"))) as copy:
        assert copy.execute("SELECT * FROM booked").fetchall() == [(1,)]


def test_the_write_lock_for_which_a_call_in_atomic_is_refused_is_seen(path: Path) -> None:
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE orders (n)")
        assert not holds_write_lock(connection)
        connection.execute("INSERT INTO orders VALUES (1)")
        assert holds_write_lock(connection)
