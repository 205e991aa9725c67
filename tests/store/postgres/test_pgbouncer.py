"""Behind PgBouncer in transaction mode everything is right, though changes are polled for and only leases
end."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shutil
import subprocess
import time
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlsplit, urlunsplit

import asyncpg
import psycopg
import pytest
from support.orders import aorder, order, orders
from support.postgres_commands import create, do, finish, new_run, psql, running, start
from support.postgres_server import database_url, free_port, quiet, run_as, scratch_folder
from support.round_trips import RoundTrips

from effectlog import EffectLog
from effectlog.errors import ConfigurationError
from effectlog.store import commands as c
from effectlog.store.postgres.store import PostgresStore
from effectlog.testing.conformance import GUARANTEES, check_store

PROGRAM = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
TOPICS = (".claims", ".concurrency", ".idempotency")


@pytest.fixture(scope="module")
def pooler(postgres_url: str) -> Iterator[str]:
    """The URL of a PgBouncer with two server connections before the test server."""
    with _pgbouncer(postgres_url, "transaction", 2) as url:
        yield url


@contextlib.contextmanager
def _pgbouncer(postgres_url: str, mode: str, connections: int) -> Iterator[str]:
    if PROGRAM is None:
        pytest.skip("needs PgBouncer (apt-get install pgbouncer)")
    folder, port = scratch_folder(), free_port()
    server = urlsplit(postgres_url)
    config = folder / "pgbouncer.ini"
    config.write_text(
        f"[databases]\n* = host={server.hostname} port={server.port} user=postgres\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nauth_type = any\n"
        f"pool_mode = {mode}\ndefault_pool_size = {connections}\nmax_client_conn = 100\nunix_socket_dir =\n"
    )
    config.chmod(0o644)
    process = subprocess.Popen([PROGRAM, "-q", str(config)], **quiet(), **run_as())
    try:
        yield urlunsplit(server._replace(netloc=f"postgres@127.0.0.1:{port}"))
    finally:
        process.terminate()
        process.wait(10)


async def _open(url: str, schema: str) -> PostgresStore:
    deadline = time.monotonic() + 10
    while True:
        store = PostgresStore(url, schema=schema)
        try:
            await store.open()
        except Exception:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(0.05)
        else:
            return store


@pytest.mark.slow
async def test_it_is_detected_and_guarantees_hold(pooler: str, postgres_schema: str) -> None:
    store = await _open(pooler, postgres_schema)
    assert (await store.health())["pooler"] is True
    await store.close()
    names = {guarantee.name for guarantee in GUARANTEES if guarantee.check.__module__.endswith(TOPICS)}
    report = await check_store(lambda: _open(pooler, postgres_schema), only=names)
    assert len(report.passed) + len(report.failed) == len(names) > 30
    report.raise_if_failed()


@pytest.mark.slow
async def test_many_processes_share_few_connections(pooler: str, postgres_schema: str) -> None:
    stores = [await _open(pooler, postgres_schema) for _ in range(4)]
    await stores[0].liveness.hold("owner")
    (fence,) = await running(stores[0], "owner")
    assert await stores[1].liveness.dead(frozenset({"owner"})) == frozenset()
    await do(stores[0], start(fence))
    calls = [do(store, create(new_run())) for store in stores for _ in range(25)]
    reads = [store.get(fence.run_id) for store in stores for _ in range(10)]
    created, read = await asyncio.gather(asyncio.gather(*calls), asyncio.gather(*reads))
    assert all(outcome.created for outcome in created)
    assert all(stored is not None for stored in read)
    finished = await do(stores[0], finish(fence))
    assert finished.effect.requests == 1
    await stores[0].liveness.drop("owner")
    for store in stores:
        await store.close()


@pytest.mark.slow
@pytest.mark.parametrize("task", [order, aorder], ids=["psycopg", "asyncpg"])
async def test_transactional_effects_share_few_connections(
    pooler: str, postgres_database: str, task: Any
) -> None:
    url = database_url(pooler, urlsplit(postgres_database).path[1:])
    await (await _open(url, "effectlog")).close()
    async with psql(postgres_database) as connection:
        await connection.execute("CREATE TABLE orders (id TEXT, cents BIGINT)")
    names = [f"{number:02}" for number in range(24)]  # Enough for a driver to prepare its statements.
    async with EffectLog(url) as log:
        assert await asyncio.gather(*(log.run(task, name) for name in names)) == names
        assert {len(record.attempts) for record in await log.list_runs()} == {1}
    assert await orders(postgres_database) == names


async def test_the_url_may_say_so(pooler: str, postgres_url: str, postgres_schema: str) -> None:
    for url, pooled in ((f"{postgres_url}?pooler=transaction", True), (postgres_url, False)):
        store = await _open(url, postgres_schema)
        assert (await store.health())["pooler"] is pooled
        assert isinstance(await do(store, c.RemoveWorker("nobody")), c.Done)
        await store.close()


@pytest.mark.slow
async def test_what_passes_sessions_on_is_a_direct_connection_once_the_url_says_so(
    postgres_url: str, postgres_schema: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A pooler in session mode has cancel keys of its own as well, as have Neon's direct endpoints."""
    caplog.set_level(logging.INFO, "effectlog")
    with _pgbouncer(postgres_url, "session", 20) as url:
        taken_for_one = await _open(url, postgres_schema)
        await taken_for_one.liveness.hold("unseen")
        assert "Where there is none, add ?pooler=none to the URL" in caplog.text
        told, other = [await _open(f"{url}?pooler=none", postgres_schema) for _ in range(2)]
        await told.liveness.hold("owner")
        (fence,) = await running(told, "owner")
        assert isinstance(await do(told, start(fence)), c.EffectStored)
        assert await other.liveness.dead(frozenset({"owner"})) == frozenset()
        assert told.liveness.holds
        assert len(caplog.records) == 1
        for store in (taken_for_one, told, other):
            await store.close()


async def test_a_callers_transaction_behind_it_is_one_on_the_stores_own_database(
    pooler: str, postgres_url: str, postgres_schema: str
) -> None:
    store = await _open(postgres_url, postgres_schema)
    for database, stored in ((urlsplit(postgres_url).path[1:], True), ("postgres", False)):
        connection = await asyncpg.connect(database_url(pooler, database), statement_cache_size=0)
        async with connection.transaction():
            if stored:
                assert (await store.apply_within(connection, [create(new_run())]))[0].created
            else:
                with pytest.raises(ConfigurationError, match="the connection is to the database 'postgres'"):
                    await store.apply_within(connection, [create(new_run())])
        await connection.close()
    await store.close()


async def test_an_enqueue_behind_it_takes_four_round_trips_and_notifies_direct_workers(
    pooler: str, postgres_url: str, postgres_schema: str
) -> None:
    """Without its statement cache, asyncpg takes two round trips for each statement."""
    store, trips, heard = await _open(pooler, postgres_schema), RoundTrips(pooler), asyncio.Event()
    async with trips.running() as url, psql(postgres_url) as listener:
        await listener.add_listener(postgres_schema, lambda *_: heard.set())
        connection = await asyncpg.connect(url, statement_cache_size=0)
        for key in ("first", "repeated", "repeated"):
            async with connection.transaction():
                with trips.counted():
                    await store.apply_within(connection, [create(new_run(), key=key)])
        await asyncio.wait_for(heard.wait(), 20)
        await connection.close()
    await store.close()
    assert max(trips.counts[1:]) <= 4


async def test_a_migrating_open_leaves_no_prepared_statement(postgres_url: str, postgres_schema: str) -> None:
    with _pgbouncer(postgres_url, "transaction", 1) as url:
        await (await _open(url, postgres_schema)).close()
        with psycopg.connect(url) as next_client:
            left = "SELECT name FROM pg_prepared_statements WHERE name ~ 'asyncpg'"
            assert next_client.execute(left).fetchall() == []
