"""The proxies of Neon and Supabase report their own trouble with the server's code for an internal error."""

from __future__ import annotations

from urllib.parse import urlsplit

import asyncpg
import psycopg
import pytest
from support.postgres_commands import claim, create, do, new_run, psql
from support.proxy import Proxy, error_message

from effectlog import EffectLog, Retry, current_transaction, durable_task, effect
from effectlog.errors import StoreRefused
from effectlog.store.postgres.driver_errors import is_lost
from effectlog.store.postgres.store import PostgresStore

NEON = error_message("Couldn't connect to compute node", "SERROR")
SUPABASE = error_message("DbHandler exited")
READY = b"Z\0\0\0\5I"
"""Without this message, a driver may report the broken connection instead of the error."""
in_a_session = pytest.mark.parametrize(
    "words", [SUPABASE, error_message("no server", "SERROR\0VERROR") + READY], ids=["fatal", "error"]
)


@pytest.mark.parametrize("refusal", [NEON, SUPABASE], ids=["neon", "supabase"])
async def test_a_refused_connection_is_tried_again(
    refusal: bytes, postgres_url: str, postgres_schema: str
) -> None:
    proxy = Proxy(postgres_url)
    async with proxy.running() as url:
        store = PostgresStore(url, schema=postgres_schema)
        proxy.crowded, proxy.refusal = 1, refusal
        with pytest.raises(StoreRefused, match=r"compute node|DbHandler") as caught:
            await store.open()
        assert caught.value.transient, "a starting worker would exit"
        await store.open()
        proxy.crowded, proxy.lose = 3, "message"
        assert (await do(store, create(new_run()))).created
        assert proxy.crowded == 0
        await store.close()


async def test_the_next_host_is_tried(postgres_url: str, postgres_schema: str) -> None:
    proxy = Proxy(postgres_url)
    proxy.crowded, proxy.refusal = 100, NEON
    async with proxy.running() as url:
        both = postgres_url.replace("@", f"@127.0.0.1:{urlsplit(url).port},")
        store = PostgresStore(both, schema=postgres_schema)
        await store.open()
        await store.close()


@pytest.mark.parametrize(
    "text", ["Tenant or user not found", "tenant/user ann not found", "password authentication failed"]
)
async def test_a_wrong_login_is_not_waited_for(text: str, postgres_url: str) -> None:
    proxy = Proxy(postgres_url)
    proxy.crowded, proxy.refusal = 100, error_message(text)
    async with proxy.running() as url:
        with pytest.raises(StoreRefused, match=text) as caught:
            await PostgresStore(url).open()
    assert not caught.value.transient


@in_a_session
@pytest.mark.parametrize("lose", ["answer", "message"])
async def test_a_claim_brings_its_run_whether_or_not_the_commit_landed(
    way: type[PostgresStore], lose: str, words: bytes, postgres_url: str, postgres_schema: str
) -> None:
    proxy = Proxy(postgres_url)
    async with proxy.running() as url:
        store = way(url, schema=postgres_schema)
        await store.open()
        await do(store, create(new_run()))
        proxy.lose, proxy.last_words = lose, words
        try:
            assert (len((await do(store, claim())).runs), proxy.lost) == (1, 1)
        finally:
            await store.close()


@in_a_session
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
async def test_a_transactional_effect_that_committed_does_not_fail(
    driver: str, words: bytes, postgres_database: str
) -> None:
    proxy = Proxy(postgres_database)

    @effect(key="book", transactional=True)
    def book() -> None:
        current_transaction().execute("INSERT INTO public.booked VALUES (1)")
        proxy.lose, proxy.last_words = "answer", words

    @effect(key="book", transactional=True)
    async def book_async() -> None:
        await current_transaction().execute("INSERT INTO public.booked VALUES (1)")
        proxy.lose, proxy.last_words = "answer", words

    declare = durable_task(name=f"proxy.{driver}.{len(words)}", retry=Retry(max_attempts=1))
    task = declare(book if driver == "psycopg" else book_async)
    async with psql(postgres_database) as connection:
        await connection.execute("CREATE TABLE public.booked (n BIGINT)")
        async with proxy.running() as url, EffectLog(url) as log, log.worker():
            await (await log.enqueue(task)).result(timeout=30)
        assert (proxy.lost, await connection.fetchval("SELECT count(*) FROM public.booked")) == (1, 1)


async def test_the_servers_own_internal_error_is_no_outage(postgres_url: str) -> None:
    failing = "DO $$ BEGIN RAISE internal_error; END $$"
    async with psql(postgres_url) as connection:
        with pytest.raises(asyncpg.InternalServerError) as first:
            await connection.execute(failing)
    with psycopg.connect(postgres_url) as blocking, pytest.raises(psycopg.InternalError) as second:
        blocking.execute(failing)
    assert (is_lost(first.value), is_lost(second.value)) == (False, False)
