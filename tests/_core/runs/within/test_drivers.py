"""What stands beside a connection is passed in its place, and whoever did so learns nothing from the error.

Or it is Django's connection where no transaction is open, or one that Django is going to roll back.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiosqlite
import psycopg
import pytest
import sqlalchemy
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool
from support.callers import alchemy_url, django_connection
from support.orders import is_postgres, ship

from effectlog import ConfigurationError, EffectLog


def drivers_cursor(url: str) -> contextlib.AbstractContextManager[Any]:
    @contextlib.contextmanager
    def cursor() -> Iterator[Any]:
        connection: Any = psycopg.connect(url) if is_postgres(url) else sqlite3.connect(url)
        with contextlib.closing(connection):
            yield connection.cursor()

    return cursor()


@contextlib.contextmanager
def alchemys_result(url: str) -> Iterator[Any]:
    with sqlalchemy.create_engine(
        alchemy_url(url, awaited=False), poolclass=NullPool
    ).connect() as connection:
        yield connection.execute(sqlalchemy.text("SELECT 1"))


@contextlib.contextmanager
def djangos_cursor(url: str) -> Iterator[Any]:
    with django_connection(url) as connection, connection.cursor() as cursor:
        yield cursor


@pytest.mark.parametrize("cursor", [drivers_cursor, alchemys_result, djangos_cursor])
async def test_a_cursor_is_refused_in_words(store_url: str, cursor: Any) -> None:
    def pass_it() -> None:
        with cursor(store_url) as given, pytest.raises(ConfigurationError, match="cursor's connection"):
            log.sync.within(given).enqueue(ship, "a")

    async with EffectLog(store_url) as log:
        await asyncio.to_thread(pass_it)
        assert await log.list_runs() == []


async def test_an_awaited_cursor_as_well(sqlite_path: str) -> None:
    async with EffectLog(sqlite_path) as log, aiosqlite.connect(sqlite_path) as connection:
        with pytest.raises(ConfigurationError, match="pass the cursor's connection instead"):
            await log.within(await connection.cursor()).enqueue(ship, "a")


async def test_sqlalchemys_other_objects_are_refused_in_words(store_url: str) -> None:
    def pass_them() -> None:
        engine = sqlalchemy.create_engine(alchemy_url(store_url, awaited=False), poolclass=NullPool)
        with Session(engine) as session, session.begin() as begun, engine.connect() as connection:
            for given in (engine, begun, connection.begin()):
                with pytest.raises(ConfigurationError, match=f"a '{type(given).__name__}' of sqlalchemy"):
                    log.sync.within(given).enqueue(ship, "a")

    async with EffectLog(store_url) as log:
        await asyncio.to_thread(pass_them)


async def test_django_is_told_where_no_transaction_is_open(store_url: str) -> None:
    from django.db import transaction

    def use_django() -> str:
        made: list[Any] = []

        def after_the_commit() -> None:
            with pytest.raises(ConfigurationError, match=r"log\.enqueue outside a transaction"):
                log.sync.within(connection).enqueue(ship, "a")
            made.append(log.sync.enqueue(ship, "a"))

        with django_connection(store_url) as connection:
            with pytest.raises(ConfigurationError, match=r"inside 'with transaction\.atomic\(\):'"):
                log.sync.within(connection).enqueue(ship, "a")
            with transaction.atomic(using=connection.alias):
                transaction.on_commit(after_the_commit, using=connection.alias)
        return made[0].id

    async with EffectLog(store_url) as log:
        run_id = await asyncio.to_thread(use_django)
        assert [run.id for run in await log.list_runs()] == [run_id]


async def test_what_django_is_going_to_roll_back_is_not_reported_as_stored(store_url: str) -> None:
    from django.db import transaction

    def use_django() -> None:
        with django_connection(store_url) as connection, transaction.atomic(using=connection.alias):
            with contextlib.suppress(KeyError), transaction.atomic(using=connection.alias, savepoint=False):
                raise KeyError
            with pytest.raises(ConfigurationError, match="roll this transaction back"):
                log.sync.within(connection).enqueue(ship, "a")

    async with EffectLog(store_url) as log:
        await asyncio.to_thread(use_django)


async def test_djangos_connection_in_a_coroutine_is_refused_in_words(store_url: str) -> None:
    async with EffectLog(store_url) as log:
        refused = pytest.raises(ConfigurationError, match="use a thread or sync_to_async")
        with django_connection(store_url) as connection, refused:
            await log.within(connection).enqueue(ship, "a")


# Danger: effectlog relies on the inside of a driver, and keeps applications from its next release.

PROGRAM = """
import asyncio
import aiosqlite
from effectlog import EffectLog, durable_task

@durable_task
def ship(order_id: str) -> str:
    return order_id

async def main() -> None:
    async with EffectLog("shop.db") as log, log.worker(), aiosqlite.connect("shop.db") as connection:
        assert not hasattr(connection, "_execute")
        run = await log.within(connection).enqueue(ship, "A-1")
        await connection.rollback()
        assert await log.list_runs() == []
        run = await log.within(connection).enqueue(ship, "A-2")
        await connection.commit()
        print(await run.result())

asyncio.run(main())
"""


def test_every_private_name_of_aiosqlite_may_change(tmp_path: Path) -> None:
    package = tmp_path / "aiosqlite"
    shutil.copytree(Path(aiosqlite.__file__).parent, package)
    for module in package.glob("*.py"):
        module.write_text(re.sub(r"\b_(?=[a-z])", "_another_", module.read_text()))
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", PROGRAM],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.stdout, done.stderr) == ("A-2\n", "")
