"""A caller's transaction sends no NOTIFY and few statements, and the store announces it after the commit."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import sys
import time
import weakref
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import asyncpg
import psycopg
import pytest
from support.callers import AWAITED, BLOCKING
from support.order_tables import postgres
from support.orders import ship
from support.polling import eventually
from support.postgres_commands import create, do, new_run, psql, running
from support.round_trips import RoundTrips

from effectlog import EffectLog, StoreError
from effectlog._base.model import MarkKind
from effectlog.store import commands as c
from effectlog.store.postgres.news import CHANGED
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.postgres.user_transactions import after_commit
from effectlog.store.protocol import RunFilter

__all__ = ["postgres"]


@pytest.fixture
def way() -> type[PostgresStore]:
    return PostgresStore


@contextlib.asynccontextmanager
async def listening(url: str, channel: str = "effectlog") -> AsyncIterator[asyncio.Queue[int]]:
    """Yield the backend that has sent each notification."""
    senders = asyncio.Queue[int]()
    async with psql(url) as connection:
        await connection.add_listener(channel, lambda _, backend, *__: senders.put_nowait(backend))
        yield senders


async def until(condition: Callable[[], object]) -> None:
    await eventually(condition, timeout=30, interval=0.002)


class Watched:
    """Records what a store asks about callers' transactions, and what it announces."""

    def __init__(self, store: PostgresStore) -> None:
        self.watcher: Any = store._after_commit
        self.asked: list[list[str]] = []
        self.announced: list[Any] = []
        self._fetch = self.watcher._fetch
        self.watcher._fetch, self.watcher._announce = self._ask, self.announced.extend

    async def _ask(self, statement: str, ids: list[str]) -> Any:
        self.asked.append(ids)
        return await self._fetch(statement, ids)

    async def asleep(self) -> None:
        await asyncio.sleep(0)
        await until(lambda: self.watcher._watching is None)


async def test_an_enqueue_takes_two_round_trips_with_every_driver(postgres: str) -> None:
    """A driver takes two more when it prepares the statements. asyncpg also looks types up at first."""
    tasks = [ship.with_options(idempotency_key=str(number // 2)) for number in range(80)]

    def block(driver: Any) -> None:
        with driver(url) as transaction:
            for number in range(8):
                with trips.counted():
                    assert log.sync.within(transaction).enqueue(tasks.pop(), "a").created != number % 2

    async with EffectLog(postgres) as log, (trips := RoundTrips(postgres)).running() as url:
        for driver in (*AWAITED["postgres"], *BLOCKING["postgres"]):
            trips.counts.clear()
            if driver in BLOCKING["postgres"]:
                await asyncio.to_thread(block, driver)
            else:
                async with driver(url) as transaction:
                    await log.within(transaction).enqueue(ship, "a")
                    for number in range(8):
                        with trips.counted():
                            assert (
                                await log.within(transaction).enqueue(tasks.pop(), "a")
                            ).created != number % 2
            assert (max(trips.counts) <= 4, trips.counts[-2:]) == (True, [2, 2]), (driver, trips.counts)
    assert b"notify" not in trips.sent.lower()


async def test_the_store_sends_the_notification_and_opens_no_connection_for_it(postgres: str) -> None:
    async def caller() -> int:
        async with psql(postgres) as connection:
            for _ in range(15):
                async with connection.transaction():
                    await log.within(connection).enqueue(ship, "a")
            return int(connection.get_server_pid())

    ours = "SELECT FROM pg_stat_activity WHERE datname = current_catalog AND application_name ~ 'effectlog'"
    async with EffectLog(postgres) as log, listening(postgres) as senders, psql(postgres) as admin:
        callers = await asyncio.gather(*(caller() for _ in range(4)))
        assert await senders.get() not in callers
        await log.enqueue(ship, "a")  # On the commit thread's connection.
        assert len(await admin.fetch(ours)) <= 2


async def test_a_signal_is_announced_in_the_same_way(store: PostgresStore, postgres_url: str) -> None:
    (fence,) = await running(store)
    watched = Watched(store)
    async with (trips := RoundTrips(postgres_url)).running() as url, psql(url) as connection:
        async with connection.transaction():
            await store.apply_within(connection, [c.Mark(fence.run_id, MarkKind.SIGNAL, "paid", b"1")])
            await until(lambda: len(watched.asked) > 1)
            assert not watched.announced
        await until(lambda: watched.announced)
    assert b"notify" not in trips.sent.lower()


async def test_one_statement_follows_each_end_and_only_commits_are_announced(
    store: PostgresStore, postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(after_commit, "_FIRST_QUERY", math.inf)
    watched = Watched(store)
    with psycopg.connect(postgres_url) as undone:
        async with asyncpg.create_pool(postgres_url, min_size=1) as pool:
            async with pool.acquire() as lent, lent.transaction():
                await store.apply_within(lent, [create(new_run())])
                async with lent.transaction():  # A savepoint.
                    await store.apply_within(lent, [create(new_run())])
                store.apply_within_sync(undone, [create(new_run())])
            await until(lambda: watched.announced)
        undone.rollback()
        await watched.asleep()
    assert list(map(len, watched.asked)) == [2, 1]
    assert [hint.runs for hint in watched.announced] == [2]


async def test_a_long_transaction_costs_few_statements_and_the_next_one_does_not_hide_its_end(
    store: PostgresStore, postgres_url: str
) -> None:
    watched, began = Watched(store), time.monotonic()
    async with psql(postgres_url) as connection:
        await connection.execute("BEGIN")
        await store.apply_within(connection, [create(new_run())])
        await until(lambda: time.monotonic() > began + 0.3)
        await connection.execute("COMMIT AND CHAIN")
        await watched.asleep()
    assert watched.announced
    assert len(watched.asked) <= 1 + math.log2((time.monotonic() - began) / 0.01)


async def test_a_dropped_connection_is_not_kept_open(store: PostgresStore, postgres_url: str) -> None:
    watched = Watched(store)
    gone = weakref.ref(connection := psycopg.connect(postgres_url))
    store.apply_within_sync(connection, [create(new_run())])
    await until(lambda: watched.asked)
    with pytest.warns(ResourceWarning):
        del connection
    assert gone() is None
    await watched.asleep()


async def test_a_failover_that_takes_a_transaction_back_hides_no_other(postgres: str) -> None:
    async with contextlib.AsyncExitStack() as stack:
        await (store := PostgresStore(postgres)).open()
        stack.push_async_callback(store.close)
        watched, connection = Watched(store), await stack.enter_async_context(psql(postgres))
        lost = SimpleNamespace(transaction_status=2)
        watched.watcher.announce([CHANGED], str(2**40), SimpleNamespace(pgconn=lost))
        async with connection.transaction():
            await store.apply_within(connection, [create(new_run())])
            await connection.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
                "WHERE datname = current_database() AND application_name = 'effectlog'"
            )
        await until(lambda: watched.announced)
        lost.transaction_status = 4
        await watched.asleep()
    assert CHANGED not in watched.announced


async def test_a_key_holds_under_an_old_snapshot_a_former_name_and_a_savepoint(
    store: PostgresStore, postgres_url: str
) -> None:
    async with psql(postgres_url) as connection:
        await connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        await do(store, first := create(new_run(), key="k"))
        with pytest.raises(StoreError) as raised:
            await store.apply_within(connection, [create(new_run(), key="k")])
        assert raised.value.transient
        await connection.execute("ROLLBACK AND CHAIN")
        renamed = c.CreateRuns((new_run(),), "renamed", "k", older_scopes=(first.scope,))
        for _ in range(2):
            assert await store.apply_within(connection, [renamed]) == [
                c.Created((first.runs[0].id,), created=False, fingerprints="{}")
            ]
        await connection.execute("SAVEPOINT mine")
        await store.apply_within(connection, [create(new_run(), key="undone")])
        await connection.execute("ROLLBACK TO mine; COMMIT")
    assert len(await store.find(RunFilter())) == 1
    assert (await do(store, create(new_run(), key="undone"))).created


@contextlib.asynccontextmanager
async def sender(url: str, how: str) -> AsyncIterator[str]:
    """Yield the id of a run that another process commits at the end of the block."""
    tests = Path(__file__).parents[3]
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, tests / "apps" / "commit_and_leave.py", url, how),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
    )
    assert process.stdout is not None
    try:
        yield (await process.stdout.readline()).decode().strip()
    finally:
        await process.communicate(b"\n")
    assert process.returncode == (-9 if how == "kill" else 0)


async def test_a_commit_right_before_the_close_is_announced(
    store: PostgresStore, postgres_url: str, postgres_schema: str
) -> None:
    async with listening(postgres_url, postgres_schema) as senders:
        with psycopg.connect(postgres_url) as connection:
            store.apply_within_sync(connection, [create(new_run())])
        await store.close()
        await asyncio.wait_for(senders.get(), 20)


@pytest.mark.slow
async def test_a_forked_child_announces_its_own_commit(postgres: str) -> None:
    async with listening(postgres) as senders:
        async with sender(postgres, "fork"):
            assert senders.empty()
        await asyncio.wait_for(senders.get(), 20)


@pytest.mark.slow
@pytest.mark.timed
async def test_a_long_transactions_run_starts_within_two_seconds_though_its_sender_is_killed(
    postgres: str,
) -> None:
    async with EffectLog(postgres) as log, log.worker():
        async with sender(postgres, "kill") as run_id:
            # Meanwhile the worker's claims move on, far past the run's due time.
            await (await log.enqueue(ship.with_options(delay=2.5), "later")).result(timeout=30)
            committed = time.monotonic()
        await (await log.get_run(run_id)).result(timeout=30)
        assert time.monotonic() - committed < 2
