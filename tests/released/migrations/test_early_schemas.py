"""Danger: a store of the earliest builds (schema 1 to 4) is refused, gets other tables than a new one, or is
left between the two by a process that is killed."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from support.forked import outcome
from support.postgres_commands import psql
from support.released_builds import FIRST, environment_of, laid_out

from effectlog import EffectLog, RunState, StoreRefused
from effectlog.store.postgres import PostgresStore
from effectlog.store.postgres.connection import apart
from effectlog.store.postgres.schema import migrate, statements_for
from effectlog.store.postgres_url import parse_url
from effectlog.store.sqlite import SqliteStore, database_file

if TYPE_CHECKING:
    import asyncpg

SQL = "effectlog/store/sql"
FOURTH = """
ALTER TABLE effectlog_runs ADD COLUMN waits_since REAL;
UPDATE effectlog_runs SET waits_since = due_at WHERE state = 'pending' AND attempt = 0 AND due_at <= created_at;
CREATE INDEX effectlog_runs_waiting ON effectlog_runs (task, waits_since) WHERE state = 'pending';
"""
"""What a build soon after the first released one did to a SQLite file."""
RUNS = """INSERT INTO {}runs (id, task, state, attempt, due_at, created_at, args) VALUES
    ('at once', 'buy', 'pending', 0, 5, 5, '[]'), ('later', 'buy', 'pending', 0, 9, 5, '[]'),
    ('tried', 'buy', 'pending', 1, 5, 5, '[]'), ('held', 'buy', 'held', 1, 5, 5, '[]')"""


def scripts(dialect: str, newest: int) -> list[tuple[int, str, str]]:
    files = sorted((laid_out(FIRST, SQL) / SQL / dialect).glob("0*.sql"))
    found = [(int(file.name[:4]), file.name, file.read_text(encoding="utf-8")) for file in files]
    return [*found, (4, "0004_tell_waits_from_asked_times.sql", FOURTH)][:newest]


def make_sqlite(path: Path, newest: int) -> None:
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute(
            "CREATE TABLE effectlog_migrations "
            "(number INTEGER PRIMARY KEY, name TEXT NOT NULL, applied_at REAL NOT NULL, mark TEXT)"
        )
        for number, name, script in scripts("sqlite", newest):
            connection.executescript(script)
            connection.execute(
                "INSERT INTO effectlog_migrations VALUES (?, ?, 1.0, 'probe 1')", (number, name)
            )
            if number == 1:
                connection.execute(RUNS.format("effectlog_").replace("'[]'", "x'5b5d'"))


async def make_postgres(connection: asyncpg.Connection, schema: str, newest: int) -> None:
    await connection.execute(f"CREATE SCHEMA {schema}")
    await connection.execute(
        f"CREATE TABLE {schema}.migrations (number BIGINT NOT NULL PRIMARY KEY, name TEXT NOT NULL, applied_at "
        "DOUBLE PRECISION NOT NULL, mark TEXT)"
    )
    for number, name, script in scripts("postgres", newest):
        await connection.execute(script.replace("effectlog.", f"{schema}."))
        await connection.execute(
            f"INSERT INTO {schema}.migrations VALUES ({number}, '{name}', 1.0, 'probe 1')"
        )
    await connection.execute(RUNS.format(f"{schema}."))


def sqlite_schema(path: Path) -> dict[str, Any]:
    """Every table and index by name, without what doesn't matter: comments, blanks, quotes, parentheses."""
    with closing(sqlite3.connect(path)) as connection:
        found = dict(connection.execute("SELECT name, sql FROM sqlite_schema WHERE sql IS NOT NULL"))
    return {name: re.sub(r'--.*|[\s"()]', "", sql) for name, sql in found.items()}


async def postgres_schema_of(connection: asyncpg.Connection, schema: str) -> dict[str, Any]:
    """What the catalog says of every column, constraint and index, in order."""
    columns = f"""SELECT c.relname, c.reloptions, a.attnum, a.attname, a.atttypid::regtype::text, a.attnotnull,
            a.attidentity, pg_get_expr(d.adbin, d.adrelid)
        FROM pg_class AS c JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attnum > 0
        LEFT JOIN pg_attrdef AS d ON d.adrelid = c.oid AND d.adnum = a.attnum
        WHERE c.relnamespace = '{schema}'::regnamespace ORDER BY c.relname, a.attnum"""
    constraints = f"""SELECT conrelid::regclass::text, conname, convalidated, pg_get_constraintdef(oid)
        FROM pg_constraint WHERE connamespace = '{schema}'::regnamespace ORDER BY 1, 2"""
    indexes = f"SELECT indexname, indexdef FROM pg_indexes WHERE schemaname = '{schema}' ORDER BY 1"
    parts = {"columns": columns, "constraints": constraints, "indexes": indexes}
    return {
        part: [str(tuple(row)).replace(f"{schema}.", "") for row in await connection.fetch(query)]
        for part, query in parts.items()
    }


@pytest.mark.parametrize("newest", [1, 2, 3, 4])
async def test_an_early_file_gets_the_tables_of_a_new_one(tmp_path: Path, newest: int) -> None:
    early, new = tmp_path / "early.db", tmp_path / "new.db"
    make_sqlite(early, newest)
    async with EffectLog(early) as log, EffectLog(new):
        assert {run.id: run.state for run in await log.list_runs()} == {
            "at once": RunState.PENDING,
            "later": RunState.PENDING,
            "tried": RunState.PENDING,
            "held": RunState.HELD,
        }
    assert sqlite_schema(early) == sqlite_schema(new)
    with closing(sqlite3.connect(early)) as connection:
        since = dict(connection.execute("SELECT id, waits_since FROM effectlog_runs"))
    assert since == {"at once": 5.0, "later": None, "tried": None, "held": None}


@pytest.mark.parametrize("newest", [1, 2, 3])
async def test_an_early_schema_gets_the_tables_of_a_new_one(
    postgres_url: str, postgres_schema: str, newest: int
) -> None:
    new = f"{postgres_schema}_new"
    async with psql(postgres_url) as connection:
        await make_postgres(connection, postgres_schema, newest)
        for schema in (postgres_schema, new):
            async with EffectLog(PostgresStore(postgres_url, schema=schema)) as log:
                found = len(await log.list_runs())
                assert found == (4 if schema == postgres_schema else 0)
        assert await postgres_schema_of(connection, postgres_schema) == await postgres_schema_of(
            connection, new
        )


async def test_processes_that_open_an_early_store_at_once_migrate_it_once(
    tmp_path: Path, postgres_url: str, postgres_schema: str
) -> None:
    path = tmp_path / "early.db"
    make_sqlite(path, 3)
    async with psql(postgres_url) as connection:
        await make_postgres(connection, postgres_schema, 3)
    stores = [SqliteStore(path) for _ in range(4)]
    stores += [PostgresStore(postgres_url, schema=postgres_schema) for _ in range(4)]  # type: ignore[misc]
    await asyncio.gather(*(store.open() for store in stores))
    for store in stores:
        assert len(await store.states(["at once", "later", "tried", "held"])) == 4
        await store.close()


async def test_an_early_store_waits_until_another_process_has_left_it(tmp_path: Path) -> None:
    path = tmp_path / "early.db"
    make_sqlite(path, 3)
    store = SqliteStore(path, busy_timeout=0.01)
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("PRAGMA journal_mode = WAL")
        other.execute("BEGIN IMMEDIATE")
        opening = asyncio.create_task(store.open())
        done, _ = await asyncio.wait([opening], timeout=0.3)
        assert not done
        other.execute("COMMIT")
        await opening
    await store.close()


WORKER = """
import asyncio, sys
from effectlog import EffectLog

async def main():
    async with EffectLog(sys.argv[1]) as log, log.worker():
        print("up", flush=True)
        await asyncio.to_thread(sys.stdin.readline)

asyncio.run(main())
"""


async def test_a_store_is_not_changed_under_a_worker_of_the_build_that_made_it(
    not_yet_made: str, tmp_path: Path
) -> None:
    """Today's runs would wait forever for those that it executes: it lets none of them go on at the end."""
    worker = subprocess.Popen(
        [sys.executable, "-c", WORKER, not_yet_made],
        env=environment_of(FIRST),
        cwd=tmp_path,
        text=True,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    with worker:
        assert worker.stdout is not None
        assert worker.stdout.readline() == "up\n"
        with pytest.raises(StoreRefused, match="Stop its workers first"):
            await EffectLog(not_yet_made).open()
        worker.communicate("leave\n")
    async with EffectLog(not_yet_made) as log:
        assert await log.list_runs() == []


def die_after(statement: int) -> Callable[..., None]:
    """Called with each statement, it kills this process at that one."""
    left = iter(range(statement))

    def count(*_: object) -> None:
        if next(left, None) is None:
            os.kill(os.getpid(), signal.SIGKILL)

    return count


def migrate_sqlite(path: Path, statement: int) -> None:
    connection = sqlite3.connect(path, isolation_level=None)
    connection.set_trace_callback(die_after(statement))
    database_file.prepare(connection, "early")


@pytest.mark.parametrize("statement", [12, 16, 30, 45, 70])
async def test_a_process_killed_while_it_migrates_a_file_leaves_the_old_one(
    tmp_path: Path, statement: int
) -> None:
    path = tmp_path / "early.db"
    make_sqlite(path, 3)
    before = sqlite_schema(path)
    assert outcome(migrate_sqlite, path, statement)[0] == -signal.SIGKILL
    assert sqlite_schema(path) == before
    async with EffectLog(path) as log:
        assert len(await log.list_runs()) == 4


def migrate_postgres(url: str, schema: str, statement: int) -> None:
    async def run() -> None:
        async with apart(parse_url(url)) as connection:
            connection.add_query_logger(die_after(statement))
            await migrate(connection, statements_for(schema), schema, "early")

    asyncio.run(run())


@pytest.mark.parametrize("statement", [3, 6, 10])
async def test_a_process_killed_while_it_migrates_a_schema_leaves_the_old_one(
    postgres_url: str, postgres_schema: str, statement: int
) -> None:
    async with psql(postgres_url) as connection:
        await make_postgres(connection, postgres_schema, 3)
        before = await postgres_schema_of(connection, postgres_schema)
        assert outcome(migrate_postgres, postgres_url, postgres_schema, statement)[0] == -signal.SIGKILL
        assert await postgres_schema_of(connection, postgres_schema) == before
    async with EffectLog(PostgresStore(postgres_url, schema=postgres_schema)) as log:
        assert len(await log.list_runs()) == 4
