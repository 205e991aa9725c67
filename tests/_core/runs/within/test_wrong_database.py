"""The caller's connection is to another database, and the run would be committed where no worker of the
store looks."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import uuid
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import urlsplit

import asyncpg
import pytest
from support.callers import AWAITED, BLOCKING, from_asyncpg
from support.orders import ship
from support.polling import eventually
from support.postgres_server import Server, database_url

from effectlog import ConfigurationError, EffectLog

ORDERS = "CREATE TABLE orders (id TEXT, cents BIGINT)"


async def execute(url: str, *statements: str) -> None:
    connection = await asyncpg.connect(url)
    for statement in statements:
        await connection.execute(statement)
    await connection.close()


@pytest.fixture(params=["with a schema", "without a schema"])
async def other(postgres: str, request: pytest.FixtureRequest) -> AsyncIterator[str]:
    """Another database of the same server, with a schema of effectlog's or without."""
    name = f"{urlsplit(postgres).path[1:]}_other"
    url = database_url(postgres, name)
    await execute(postgres, f"CREATE DATABASE {name}")
    await execute(url, ORDERS)
    if request.param == "with a schema":
        async with EffectLog(url):
            pass
    yield url
    await execute(postgres, f"DROP DATABASE {name} WITH (FORCE)")


def both(other: str, store: str) -> str:
    there, here = urlsplit(other).path[1:], urlsplit(store).path[1:]
    return f"(?s)the database '{there}'.* and the store .* is the database '{here}'"


def block(log: EffectLog, driver: Any, url: str) -> Any:
    with driver(url) as transaction:
        return log.sync.within(transaction).enqueue(ship, "a").record


async def test_it_is_refused_and_both_are_named_whatever_the_driver(postgres: str, other: str) -> None:
    async with EffectLog(postgres) as log:
        for driver in AWAITED["postgres"]:
            async with driver(other) as transaction:
                with pytest.raises(ConfigurationError, match=both(other, postgres)):
                    await log.within(transaction).enqueue(ship, "a")
                with pytest.raises(ConfigurationError, match=both(other, postgres)):
                    await log.within(transaction).emit("ordered", "a")
            async with driver(postgres) as transaction:
                run = await log.within(transaction).enqueue(ship, "a")
            assert (await run.record()).id == run.id
        for blocking in BLOCKING["postgres"]:
            with pytest.raises(ConfigurationError, match=both(other, postgres)):
                await asyncio.to_thread(block, log, blocking, other)
            record = await asyncio.to_thread(block, log, blocking, postgres)
            assert (await asyncio.to_thread(record)).state == "pending"


async def test_a_role_without_a_right_over_there_is_told_the_same(postgres: str, other: str) -> None:
    """Nor may it ask, here, which server this is: its database is its own all the same."""
    role = f"caller_{uuid.uuid4().hex[:12]}"
    parts = urlsplit(postgres)
    netloc = f"{role}@{parts.hostname}:{parts.port}"
    as_role = [urlsplit(url)._replace(netloc=netloc).geturl() for url in (postgres, other)]
    async with EffectLog(postgres) as log:
        await execute(postgres, f"CREATE ROLE {role} LOGIN")
        try:
            for url in (postgres, other):
                await execute(url, f"GRANT INSERT ON orders TO {role}")
            await execute(
                postgres,
                f"GRANT USAGE ON SCHEMA effectlog TO {role}",
                f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA effectlog TO {role}",
                "REVOKE EXECUTE ON FUNCTION pg_catalog.pg_control_system() FROM PUBLIC",
            )
            async with from_asyncpg(as_role[0]) as transaction:
                assert (await log.within(transaction).enqueue(ship, "a")).created
            async with from_asyncpg(as_role[1]) as transaction:
                with pytest.raises(ConfigurationError, match=both(other, postgres)):
                    await log.within(transaction).enqueue(ship, "a")
        finally:
            for url in (postgres, other):
                await execute(url, f"DROP OWNED BY {role}")
            await execute(postgres, f"DROP ROLE {role}")


@pytest.mark.slow
async def test_the_promoted_standby_is_the_same_and_a_copy_or_namesake_on_another_server_is_not(
    postgres_url: str,
) -> None:
    primary = await asyncio.to_thread(Server().start)
    standby = await asyncio.to_thread(primary.standby)
    await asyncio.to_thread(standby.start)
    url = f"postgresql://postgres@127.0.0.1:{primary.port},127.0.0.1:{standby.port}/postgres"
    try:
        await execute(primary.url, ORDERS)
        async with EffectLog(url) as log:
            namesake = await asyncpg.connect(database_url(postgres_url, "postgres"))
            async with namesake.transaction():
                with pytest.raises(ConfigurationError, match="system identifier"):
                    await log.within(namesake).enqueue(ship, "a")
            await namesake.close()
            async with copy_of(primary) as copy, from_asyncpg(copy) as transaction:
                with pytest.raises(ConfigurationError, match=r"started at .* started at"):
                    await log.within(transaction).enqueue(ship, "a")
            async with from_asyncpg(primary.url) as transaction:
                await log.within(transaction).enqueue(ship, "a")
            await caught_up(primary, standby)
            await asyncio.to_thread(primary.stop, how=signal.SIGQUIT)
            await execute(standby.url, "SELECT pg_promote()")
            await asyncio.to_thread(block, log, next(iter(BLOCKING["postgres"])), standby.url)
            async with from_asyncpg(standby.url) as transaction:
                await log.within(transaction).enqueue(ship, "b")
            assert len(await log.list_runs()) == 3
    finally:
        standby.stop(how=signal.SIGQUIT)
        primary.stop(how=signal.SIGQUIT)


@contextlib.asynccontextmanager
async def copy_of(primary: Server) -> AsyncIterator[str]:
    """The URL of a server that was made of a snapshot, as staging often is."""
    copy = await asyncio.to_thread(primary.standby)
    (copy.data / "standby.signal").unlink()
    await asyncio.to_thread(copy.start)
    try:
        yield copy.url
    finally:
        copy.stop(how=signal.SIGQUIT)


async def caught_up(primary: Server, standby: Server) -> None:
    """Return once the standby has replayed what the primary has written by now."""
    first, second = await asyncpg.connect(primary.url), await asyncpg.connect(standby.url)
    until = await first.fetchval("SELECT pg_current_wal_lsn()::text")
    await eventually(lambda: second.fetchval("SELECT pg_last_wal_replay_lsn() >= $1::text::pg_lsn", until))
    await first.close()
    await second.close()
