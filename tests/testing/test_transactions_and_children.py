"""Danger: the tasks that most need a crash matrix, those that write tables and make runs, are the ones that
it can't run."""

from __future__ import annotations

import itertools
import pickle
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any

import asyncpg
import pytest

from effectlog import (
    ConfigurationError,
    Retry,
    current_log,
    current_transaction,
    durable_task,
    effect,
    operation_id,
)
from effectlog.testing import CrashReport, crash_matrix, run_matrix
from effectlog.testing.crash_rounds import places

FAST = Retry(delay=0.0, jitter=0.0)
CRASH = ("crash",)


@durable_task(name="matrix: told", on="matrix: booked")
async def told(order: str) -> None:
    raise AssertionError(f"{order}: a round executes nothing but its own run")


@effect(key="mail:{order}")
async def mail(order: str) -> str:
    return operation_id()


# --- a table of one's own on SQLite --------------------------------------------------------------

books: list[str] = []
"""The file of each round."""


def with_tables(path: str) -> None:
    books.append(path)
    with sqlite3.connect(path) as file:
        file.execute("CREATE TABLE books (id TEXT PRIMARY KEY)")
    file.close()


@effect(key="book:{order}", transactional=True)
def book(order: str) -> str:
    connection: sqlite3.Connection = current_transaction()
    connection.execute("INSERT INTO books VALUES (?)", (order,))
    child = told.with_options(idempotency_key=f"booked:{order}")
    return current_log().sync.within(connection).enqueue(child, order).id


@durable_task(name="matrix: books", retry=FAST)
async def books_it(order: str) -> str:
    book(order)
    return await mail(order)


@durable_task(name="matrix: books in a thread", retry=FAST)
def books_in_a_thread(order: str) -> str:
    return book(order)


def faults(report: CrashReport) -> set[str]:
    return {result.fault for result in report.results}


@pytest.mark.slow
@pytest.mark.parametrize("task", [books_it, books_in_a_thread], ids=["async", "thread"])
def test_a_task_that_writes_its_own_table_is_crashed_around_its_commit(task: Any) -> None:
    report = crash_matrix(task, "A-1", setup=with_tables)
    report.raise_if_unsafe()
    assert {"crash before committed book:A-1", "crash after committed book:A-1"} <= faults(report)
    by_fault = {result.fault: result for result in report.results}
    before = by_fault["crash before committed book:A-1"].effects["book:A-1"]
    assert (before.requests, before.accepted) == (2, 1)
    after = by_fault["crash after committed book:A-1"].effects["book:A-1"]
    assert (after.requests, after.accepted) == (1, 1)
    assert len(set(books)) == len(books) >= len(report.results)
    books.clear()


@pytest.mark.slow
def test_a_killed_process_leaves_its_writes_and_its_record_or_neither() -> None:
    report = crash_matrix(books_in_a_thread, "A-2", setup=with_tables, faults=CRASH, kill=True)
    report.raise_if_unsafe()
    assert "kill after committed book:A-2" in faults(report)
    books.clear()


# --- PostgreSQL ----------------------------------------------------------------------------------


@effect(key="abook:{order}", transactional=True)
async def abook(order: str) -> str:
    connection: asyncpg.Connection = current_transaction()
    await connection.execute("INSERT INTO books VALUES ($1)", order)
    child = told.with_options(idempotency_key=f"booked:{order}")
    return (await current_log().within(connection).enqueue(child, order)).id


@durable_task(name="matrix: books, awaiting", retry=FAST)
async def abooks(order: str) -> None:
    await abook(order)
    await current_log().enqueue(told.with_options(idempotency_key=f"late:{order}"), order)


def with_postgres_tables(seen: list[int]) -> Callable[[str], Any]:
    async def setup(url: str) -> None:
        connection = await asyncpg.connect(url)
        seen.append(await connection.fetchval("SELECT count(*) FROM books") if seen else 0)
        await connection.execute("DROP TABLE IF EXISTS books; CREATE TABLE books (id TEXT PRIMARY KEY)")
        await connection.close()

    return setup


@pytest.mark.slow
async def test_each_round_on_postgresql_writes_one_row_and_leaves_no_schema(postgres_database: str) -> None:
    seen: list[int] = []
    report = await run_matrix(
        abooks,
        "A-3",
        setup=with_postgres_tables(seen),
        store=postgres_database,
        faults=("crash", "stale owner"),
    )
    report.raise_if_unsafe()
    wanted = {"crash before committed abook:A-3", "crash after committed abook:A-3"}
    wanted |= {"crash after enqueued late:A-3", "stale owner before enqueued late:A-3"}
    assert wanted <= faults(report)
    assert set(seen[1:]) == {1}, "each round wrote its one row, and no other round's"
    connection = await asyncpg.connect(postgres_database)
    left = await connection.fetch("SELECT nspname FROM pg_namespace WHERE nspname LIKE 'matrix%'")
    await connection.close()
    assert left == []


def test_a_rounds_place_on_postgresql_can_be_pickled(tmp_path: Path) -> None:
    place = places(tmp_path, "postgresql://server/tests")()
    assert pickle.loads(pickle.dumps(place)) == place


def test_another_store_than_a_postgresql_one_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="each round has a new file"):
        crash_matrix(books_it, "A-5", store=str(tmp_path / "runs.db"))


# --- runs that a task makes ----------------------------------------------------------------------


@durable_task(name="matrix: enqueues", retry=FAST)
async def enqueues(order: str) -> None:
    await current_log().enqueue(told.with_options(idempotency_key=f"child:{order}"), order)
    await current_log().emit("matrix: booked", order, idempotency_key=f"event:{order}")


@pytest.mark.slow
def test_a_task_that_makes_runs_is_crashed_around_them() -> None:
    report = crash_matrix(enqueues, "A-6")
    report.raise_if_unsafe()
    for where in ("before", "after"):
        assert {f"crash {where} enqueued child:A-6", f"crash {where} enqueued event:A-6"} <= faults(report)
        assert {"stale owner before enqueued child:A-6"} <= faults(report)


numbers = itertools.count()


@durable_task(name="matrix: enqueues twice", retry=FAST)
async def enqueues_twice() -> None:
    await current_log().enqueue(told.with_options(idempotency_key=f"chance:{next(numbers)}"), "A-7")
    await mail("A-7")


def test_a_key_that_depends_on_the_attempt_is_found() -> None:
    report = crash_matrix(enqueues_twice, faults=CRASH)
    assert any("was made as well: a run key must not depend on" in text for text in report.problems)
    with pytest.raises(AssertionError, match="was not made after the crash"):
        report.raise_if_unsafe()
