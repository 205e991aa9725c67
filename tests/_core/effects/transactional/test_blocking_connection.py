"""The psycopg connection of a ``def`` effect: what an effect can do to it must not harm the next one."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Iterator
from typing import Any

import killed_process
import psycopg
import pytest
from psycopg.rows import dict_row
from support.forked import outcome, prepared
from support.orders import insert, order, orders, set_hook
from support.polling import eventually
from support.postgres_commands import psql

from effectlog import EffectLog, RunFailed, StoreError
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.postgres.user_transactions import blocking_pool

SESSIONS = (
    "FROM pg_stat_activity WHERE application_name = 'effectlog effect' AND datname = current_database()"
)


@pytest.fixture(autouse=True)
def _no_hooks() -> Iterator[None]:
    yield
    set_hook("", lambda _: None)


def uses_with(connection: Any) -> None:
    with connection:
        pass


@pytest.mark.parametrize(
    "end",
    [lambda one: one.commit(), lambda one: one.rollback(), uses_with],
    ids=["commit", "rollback", "with"],
)
async def test_ending_the_transaction_by_a_method_is_refused_as_on_sqlite(postgres: str, end: Any) -> None:
    set_hook("", end)
    async with EffectLog(postgres) as log:
        with pytest.raises(RunFailed, match="commit, roll back or begin by itself"):
            await log.run(order, "a")
    assert await orders(postgres) == []


async def test_a_transaction_block_is_a_savepoint(postgres: str) -> None:
    def nests(connection: Any) -> None:
        with pytest.raises(psycopg.errors.DivisionByZero), connection.transaction():
            insert(connection, "dropped")
            connection.execute("SELECT 1 / 0")
        with connection.transaction():
            insert(connection, "kept")
        assert asyncio.run(orders(postgres)) == []

    set_hook("", nests)
    async with EffectLog(postgres) as log:
        await log.run(order, "a")
    assert await orders(postgres) == ["a", "kept"]


async def test_the_next_effect_reuses_the_session_with_a_fresh_connection_object(postgres: str) -> None:
    kept: list[Any] = []
    rows: list[Any] = []

    def meddles(connection: Any) -> None:
        rows.append(connection.execute("SELECT pg_backend_pid()").fetchone())
        for stale in kept:
            with pytest.raises(psycopg.OperationalError, match="closed"):
                insert(stale, "stale")
        if kept:
            kept[0].close()
        else:
            kept.extend([connection, connection.cursor()])
        connection.row_factory = dict_row

    set_hook("", meddles)
    async with EffectLog(postgres) as log:
        await log.run(order, "a")
        await log.run(order, "b")
    assert rows == [rows[0], tuple(rows[0])]
    assert await orders(postgres) == ["a", "b"]


async def test_an_unfinished_stream_does_not_block_the_rollback(postgres: str) -> None:
    def raises_halfway(connection: Any) -> None:
        rows = connection.cursor().stream("SELECT generate_series(1, 3)")
        raise LookupError(next(rows))

    set_hook("", raises_halfway)
    async with EffectLog(postgres) as log:
        with pytest.raises(RunFailed, match="LookupError"):
            await log.run(order, "a")
    assert await orders(postgres) == []


async def test_a_stream_that_outlives_the_effect_fails_it_and_does_not_hang(postgres: str) -> None:
    kept = []

    def returns_halfway(connection: Any) -> None:
        kept.append(connection.cursor().stream("SELECT generate_series(1, 3)"))
        next(kept[-1])

    set_hook("", returns_halfway)
    async with EffectLog(postgres) as log:
        with pytest.raises(RunFailed, match="left a statement unfinished"):
            await log.run(order, "a")
    assert await orders(postgres) == []


async def test_a_connection_that_broke_while_idle_is_replaced(postgres: str) -> None:
    async with EffectLog(postgres) as log, psql(postgres) as other:
        await log.run(order, "a")
        assert await other.fetchval(f"SELECT pg_terminate_backend(pid, 5000) {SESSIONS}")
        await log.run(order, "b")
        assert [len(record.attempts) for record in await log.list_runs()] == [1, 1]


async def test_an_idle_connection_is_closed(postgres: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocking_pool, "IDLE_LIFETIME", 0.05)
    async with EffectLog(postgres) as log, psql(postgres) as other, asyncio.timeout(10):
        await log.run(order, "a")
        await eventually(lambda: other.fetchval(f"SELECT count(*) {SESSIONS}"), lambda count: not count)


async def test_another_database_than_the_stores_is_refused_each_time(
    postgres: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def begin() -> None:
        with store.transaction_sync():
            pytest.fail("the function would have been called")

    options = blocking_pool.libpq_options  # type: ignore[attr-defined]
    monkeypatch.setattr(blocking_pool, "libpq_options", lambda *args: options(*args) | {"dbname": "postgres"})
    store = PostgresStore(postgres, pool_size=1)
    async with EffectLog(store):
        for _ in range(2):
            with pytest.raises(StoreError, match="psycopg reaches another database"):
                await asyncio.to_thread(begin)


async def test_without_psycopg_the_error_says_what_to_install(
    postgres: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with EffectLog(postgres) as log:
        monkeypatch.delitem(sys.modules, blocking_pool.__name__)
        monkeypatch.setitem(sys.modules, "psycopg", None)
        with pytest.raises(RunFailed, match="pip install 'psycopg"):
            await log.run(order, "a")


async def test_a_forked_child_that_leaves_the_effect_does_not_end_its_parents_transaction(
    postgres: str,
) -> None:
    assert outcome(killed_process.forks, postgres, None) == (0, None)
    assert await orders(postgres) == ["after the child", "before the child"]


async def test_a_forked_child_does_not_keep_its_dead_parents_locks(postgres: str, tmp_path: Any) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    writing = os.open(pipe, os.O_RDWR)  # The child reads until this is closed.
    parent = prepared().Process(target=killed_process.forks, args=(postgres, pipe), daemon=True)
    try:
        parent.start()
        # ``join`` would wait for the child as well.
        await eventually(lambda: parent.exitcode is not None)
        assert parent.exitcode == -signal.SIGKILL
        async with psql(postgres) as other:
            await other.execute("SET LOCAL lock_timeout TO '30s'; LOCK TABLE orders")
    finally:
        pipe.unlink()  # For a child that has yet to open it.
        os.close(writing)
    parent.close()
