"""Danger: a store from before there were waits, or waits for other runs, loses rows, places in the list or
rules when it is migrated."""

from __future__ import annotations

import contextlib
import sqlite3
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from support.postgres_commands import psql

from effectlog import EffectLog, RunState, StoreRefused, current_log, durable_task
from effectlog.store.postgres import PostgresStore
from effectlog.store.sql.statements import migrations
from effectlog.store.sqlite import SqliteStore

BEFORE = 102
"""The schema before there were waits."""
RUNS = [
    "('r1', 'follows', 'pending', 0, 0, NULL, NULL)",
    "('r2', 'follows', 'running', 1, 0, 'a', NULL)",
    "('r3', 'follows', 'failed', 1, 0, NULL, 5)",
    "('gone', 'follows', 'succeeded', 1, 0, NULL, 5)",
]
INDEXES = """SELECT count(*) FROM sqlite_schema
WHERE type = 'index' AND tbl_name IN ('effectlog_runs', 'effectlog_attempts')"""
INSERT = (
    "INSERT INTO {table} (id, task, state, attempt, due_at, owner, finished_at, created_at, args) VALUES "
    "(" + "), (".join(row.strip("()") + ", 1, {args}" for row in RUNS) + ")"
)


async def test_a_sqlite_store_keeps_its_rows_and_gives_out_no_number_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "runs.db"
    with monkeypatch.context() as earlier:
        earlier.setattr("effectlog.store.sql.statements.migrations", _before)
        store = SqliteStore(path)
        await store.open()
        await store.close()
    with contextlib.closing(sqlite3.connect(path)) as connection, connection:
        connection.execute(INSERT.format(table="effectlog_runs", args="x'7b7d'"))
        connection.execute(
            "INSERT INTO effectlog_attempts (run_id, number, owner, worker, started_at, ended_at, outcome) "
            "VALUES ('r3', 1, 'a', 'w', 1, 2, 'error')"
        )
        connection.execute("DELETE FROM effectlog_runs WHERE id = 'gone'")
        (indexes_before,) = connection.execute(INDEXES).fetchone()
    async with EffectLog(SqliteStore(path)) as log:
        await _holds_what_was_there(log)
    with contextlib.closing(sqlite3.connect(path)) as connection, connection:
        connection.execute(
            "INSERT INTO effectlog_runs (id, task, state, due_at, created_at, args) "
            "VALUES ('n1', 'follows', 'pending', 0, 1, x'7b7d')"
        )
        numbers = dict(connection.execute("SELECT id, seq FROM effectlog_runs").fetchall())
        (indexes,) = connection.execute(INDEXES).fetchone()
        with pytest.raises(sqlite3.IntegrityError):
            connection.execute("UPDATE effectlog_runs SET state = 'waiting' WHERE id = 'r1'")
    assert numbers["n1"] == 5, "the number of a run that is gone was given out again"
    assert indexes >= indexes_before
    with monkeypatch.context() as earlier:
        earlier.setattr("effectlog.store.sql.statements.migrations", _before)
        with pytest.raises(StoreRefused, match="only a newer effectlog can read"):
            await SqliteStore(path).open()


async def test_a_postgres_schema_keeps_its_rows(
    postgres_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as earlier:
        earlier.setattr("effectlog.store.sql.statements.migrations", _before)
        store = PostgresStore(postgres_database)
        with contextlib.suppress(StoreRefused):  # Its statements know a table more than the schema has.
            await store.open()
        await store.close()
    connection = await asyncpg.connect(postgres_database)
    try:
        await connection.execute(INSERT.format(table="effectlog.runs", args="'\\x7b7d'"))
        await connection.execute(
            "INSERT INTO effectlog.attempts (run_id, number, owner, worker, started_at, ended_at, outcome) "
            "VALUES ('r3', 1, 'a', 'w', 1, 2, 'error')"
        )
        await connection.execute("DELETE FROM effectlog.runs WHERE id = 'gone'")
        async with EffectLog(postgres_database) as log:
            await _holds_what_was_there(log)
        with pytest.raises(asyncpg.CheckViolationError):
            await connection.execute("UPDATE effectlog.runs SET state = 'waiting' WHERE id = 'r1'")
    finally:
        await connection.close()


@durable_task(name="an invoice")
async def invoice() -> int:
    return 8


@durable_task(name="an order that waits for its invoice")
async def order() -> int:
    return await (await current_log().enqueue(invoice.with_options(idempotency_key="i"))).result()


async def test_a_migrated_store_keeps_its_marks_and_supports_waits_for_child_runs(
    store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = PostgresStore(store) if "://" in store else SqliteStore(store)
    with monkeypatch.context() as earlier:
        earlier.setattr("effectlog.store.sql.statements.migrations", _before_children)
        with contextlib.suppress(StoreRefused):
            await made.open()
        await made.close()
    early = "INSERT INTO {} (run_id, kind, mark_key, value, at) VALUES ('gone', 'signal', 'paid', '7', 1)"
    if "://" in store:
        async with psql(store) as connection:
            await connection.execute(early.format("effectlog.marks"))
    else:
        with contextlib.closing(sqlite3.connect(store)) as file, file:
            file.execute(early.format("effectlog_marks").replace("'7'", "x'37'"))
    async with EffectLog(store) as log, log.worker(concurrency=1):
        run = await log.enqueue(order)
        assert await run.result(10) == 8
    if "://" in store:
        async with psql(store) as connection:
            kept = await connection.fetch("SELECT kind FROM effectlog.marks ORDER BY kind")
    else:
        with contextlib.closing(sqlite3.connect(store)) as file:
            kept = file.execute("SELECT kind FROM effectlog_marks ORDER BY kind").fetchall()
    assert [row[0] for row in kept] == ["result", "signal"]


async def _holds_what_was_there(log: EffectLog) -> None:
    found = {run.id: run.state for run in await log.list_runs()}
    assert found == {"r1": RunState.PENDING, "r2": RunState.RUNNING, "r3": RunState.FAILED}
    record = await (await log.get_run("r3")).record()
    assert [attempt.outcome for attempt in record.attempts] == ["error"]
    assert record.marks == ()


def _before(dialect: str) -> tuple[Any, ...]:
    return tuple(migration for migration in migrations(dialect) if abs(migration[0]) <= BEFORE)


def _before_children(dialect: str) -> tuple[Any, ...]:
    known = migrations(dialect)
    names = [name[5:] for _, name, _ in known]
    return known[: names.index("add_children.sql")]
