"""What the store's own trouble is told as: a person who acts by a wrong message makes it worse."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterator

import pytest
from support.postgres_commands import create, do, new_run, psql
from support.postgres_server import Server
from support.proxy import Proxy

from effectlog.errors import StoreError, StoreRefused
from effectlog.store import commands as c
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.rows import NewRun


@pytest.fixture
def server() -> Iterator[Server]:
    server = Server().start()
    yield server
    server.stop(how=signal.SIGQUIT)


async def _standby_names(server: Server, names: str) -> None:
    async with psql(server.url) as connection:
        await connection.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
        await connection.execute("SELECT pg_reload_conf()")


@pytest.mark.paced
async def _kept_by_a_commit(
    server: Server, store: PostgresStore, runs: list[NewRun]
) -> tuple[NewRun, asyncio.Future[object]]:
    """The run whose commit waits for a standby: the first may come before the server minds the setting."""
    async with psql(server.url) as connection:
        for run in runs:
            commit = asyncio.ensure_future(do(store, c.CancelRun(run.id)))
            while not commit.done():
                if await connection.fetchval("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"):
                    return run, commit
                await asyncio.sleep(0.01)
    raise AssertionError("no commit waits for a standby")


@pytest.mark.slow
async def test_a_commit_that_waits_for_its_standby_is_not_called_idle(server: Server) -> None:
    one, other = PostgresStore(server.url), PostgresStore(server.url)
    await one.open()
    await other.open()
    runs = [new_run() for _ in range(200)]
    await do(one, create(*runs))
    await _standby_names(server, "nobody")
    run, waiting = await _kept_by_a_commit(server, one, runs)
    with pytest.raises(StoreError, match=r"waits for a synchronous standby.*Don't end that session") as told:
        await do(other, c.CancelRun(run.id))
    assert told.value.transient
    await _standby_names(server, "")
    await waiting
    await one.close()
    await other.close()


async def test_a_full_disk_of_the_server_clears_by_itself(
    store: PostgresStore, postgres_url: str, postgres_schema: str
) -> None:
    async with psql(postgres_url) as connection:
        await connection.execute(
            f"CREATE FUNCTION {postgres_schema}.full() RETURNS trigger LANGUAGE plpgsql AS "
            "$$ BEGIN RAISE EXCEPTION 'could not extend file' USING ERRCODE = '53100'; END $$"
        )
        await connection.execute(
            f"CREATE TRIGGER full_disk BEFORE INSERT ON {postgres_schema}.runs "
            f"EXECUTE FUNCTION {postgres_schema}.full()"
        )
    with pytest.raises(StoreError, match="disk is full") as told:
        await do(store, create(new_run()))
    assert told.value.transient


async def test_a_crowd_before_a_pooler_is_a_matter_of_moments(
    postgres_url: str, postgres_schema: str
) -> None:
    proxy = Proxy(postgres_url)
    async with proxy.running() as url:
        store = PostgresStore(url, schema=postgres_schema)
        proxy.crowded = 1
        with pytest.raises(
            StoreRefused, match=r"no connection left \(Max client connections reached\)"
        ) as told:
            await store.open()
        assert told.value.transient
        await store.open()
        proxy.crowded = 3
        assert (await do(store, create(new_run()))).created
        await store.close()
