"""Danger: a new migration keeps the last release out of the store, so that a worker that restarts during a
deploy stays away, and a deploy can't be taken back; or one gets in that can't read what is there."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from released.migrations.note_migrations import hashes, noted
from support.bare_store import store
from support.postgres_commands import psql
from support.released_builds import LATEST, environment_of

from effectlog import EffectLog, StoreRefused, durable_task
from effectlog.store.probe import prove
from effectlog.store.rules.execute import execute
from effectlog.store.sql import statements, transaction
from effectlog.store.sql.statements import Migration
from effectlog.store.sqlite import SqliteStore

__all__ = ["store"]

PROGRAM = """
import asyncio, sys
from effectlog import EffectLog, durable_task

@durable_task(name="double")
async def double(number):
    return 2 * number

async def main():
    async with EffectLog(sys.argv[1]) as log, log.worker():
        print(await (await log.enqueue(double, 4)).result(20))

asyncio.run(main())
"""
NAME = "0090_add_labels.sql"
PLANTED = {
    "sqlite": "CREATE TABLE effectlog_labels (run_id TEXT) STRICT;\n"
    "CREATE INDEX effectlog_runs_by_depth ON effectlog_runs (depth);\n",
    "postgres": "CREATE TABLE {schema}.labels (run_id TEXT); CREATE INDEX runs_by_depth ON {schema}.runs (depth);",
}


@durable_task(name="never executed")
async def order() -> None: ...


def on_the_last_release(store: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """Open the store with the last release, and execute a run there."""
    return subprocess.run(
        [sys.executable, "-c", PROGRAM, store],
        env=environment_of(LATEST),
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )


async def in_store(store: str, query: str = "SELECT number, name FROM {}migrations") -> list[tuple[Any, ...]]:
    if "://" in store:
        async with psql(store) as connection:
            return [tuple(row) for row in await connection.fetch(query.format("effectlog."))]
    with closing(sqlite3.connect(store)) as connection:
        return connection.execute(query.format("effectlog_")).fetchall()


async def number_of(name: str, store: str) -> int | None:
    return {found: number for number, found in await in_store(store)}.get(name)


def plant(patch: pytest.MonkeyPatch, *names: str) -> None:
    """A build with these migrations; only that of labels does something."""
    known = statements.migrations

    def with_later(dialect: str) -> tuple[Migration, ...]:
        scripts = {NAME: PLANTED[dialect]}
        later = (Migration(-100 - int(name[:4]), name, scripts.get(name, "SELECT 1;\n")) for name in names)
        return (*known(dialect), *later)

    patch.setattr(statements, "migrations", with_later)


def use(patch: pytest.MonkeyPatch, name: str) -> None:
    """A build whose every command uses what that migration is for."""

    def using(working_set: Any, command: Any) -> Any:
        working_set.used_migrations.add(name)
        return execute(working_set, command)

    patch.setattr(transaction, "execute", using)


async def test_a_store_that_the_last_release_has_used_again_is_opened_without_a_write(tmp_path: Path) -> None:
    path = tmp_path / "runs.db"
    async with EffectLog(path):
        pass
    assert on_the_last_release(str(path), tmp_path).stdout == "8\n"
    with closing(sqlite3.connect(path)) as other:
        commits = "PRAGMA data_version"
        before = other.execute(commits).fetchone()
        opened = SqliteStore(path)  # A log also declares what this process listens to.
        await opened.open()
        await prove(opened)
        await opened.close()
        assert other.execute(commits).fetchone() == before


@pytest.mark.slow
async def test_the_last_release_works_on_a_store_with_a_later_migration_until_that_is_used(
    store: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as newer:
        plant(newer, NAME)
        async with EffectLog(store):
            assert await number_of(NAME, store) == -190
        done = on_the_last_release(store, tmp_path)
        assert done.stdout == "8\n", done.stderr
        async with EffectLog(store) as log:
            assert len(await log.list_runs()) == 1
            use(newer, NAME)
            await log.enqueue(order)
            await log.enqueue(order)
        assert await number_of(NAME, store) == 190
        async with EffectLog(store) as log:
            assert len(await log.list_runs()) == 3
    refused = on_the_last_release(store, tmp_path)
    assert "only a newer effectlog can read" in refused.stderr
    with pytest.raises(
        StoreRefused, match=r"only a newer effectlog can read \(0090_add_labels.sql\); upgrade"
    ):
        async with EffectLog(store):
            pass


async def test_what_is_rolled_back_keeps_no_build_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "runs.db"
    plant(monkeypatch, NAME)
    use(monkeypatch, NAME)
    async with EffectLog(path) as log:
        with closing(sqlite3.connect(path)) as connection:
            connection.execute("BEGIN IMMEDIATE")
            await log.within(connection).enqueue(order)
            connection.rollback()
        assert await number_of(NAME, str(path)) == -190


async def test_a_store_gets_the_one_that_it_lacks_though_it_has_a_later_one(
    store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as newer:
        plant(newer, "0091_add_more.sql")
        async with EffectLog(store):
            pass
    async with EffectLog(store):  # One that knows neither.
        pass
    plant(monkeypatch, NAME, "0091_add_more.sql")
    async with EffectLog(store):
        assert await in_store(store, "SELECT count(*) FROM {}labels") == [(0,)]
        assert sorted(await in_store(store))[:2] == [(-191, "0091_add_more.sql"), (-190, NAME)]


@pytest.mark.slow
async def test_an_upgrade_that_has_to_wait_for_a_table_lets_workers_go_on(
    postgres_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with EffectLog(postgres_database) as log, psql(postgres_database) as other:
        plant(monkeypatch, NAME)
        async with other.transaction():
            await other.execute("LOCK TABLE effectlog.runs IN ROW EXCLUSIVE MODE")  # As any write does.
            with pytest.raises(StoreRefused, match="a table is locked by another session") as refused:
                async with asyncio.timeout(20):
                    await EffectLog(postgres_database).open()
            assert refused.value.transient, "a worker would end instead of trying again"
            await log.enqueue(order)
        async with EffectLog(postgres_database):
            assert await number_of(NAME, postgres_database) == -190


# Danger: a migration is changed after stores have got it, and stores that name the same ones differ.


def test_a_migration_stays_as_it_came_to_main() -> None:
    now, then = hashes(), noted()
    changed = [name for name, text in then.items() if now.get(name) != text]
    assert changed == [], "stores have them: write another migration instead"
    assert now.keys() - then.keys() == set(), "run `python tests/released/migrations/note_migrations.py`"
