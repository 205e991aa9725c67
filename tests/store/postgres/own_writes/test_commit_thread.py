"""The commit thread saves round trips and loop turns, and leaves a batch to the loop when it can't commit."""

from __future__ import annotations

import asyncio
import logging
import math
import signal
import sys
import threading
from typing import Any

import psycopg
import pytest
from msgspec.structs import replace
from psycopg.adapt import AdaptersMap
from psycopg.types.string import ByteaBinaryLoader
from support.postgres_commands import claim, create, do, finish, new_run, psql, running, start
from support.postgres_server import Server, copied_database
from support.proxy import Proxy
from support.ways import OnThread

from effectlog import EffectLog, StoreError, durable_task, effect
from effectlog._base.model import AttemptOutcome, RunState
from effectlog.store import commands as c
from effectlog.store import postgres
from effectlog.store.postgres import pipeline
from effectlog.store.postgres.own_writes import commit_thread
from effectlog.store.postgres.own_writes.applier import Applier
from effectlog.store.postgres.pipeline import Pipeline, RejectedError, libpq_options
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.postgres_url import parse_url


@pytest.fixture
def way() -> type[PostgresStore]:
    return OnThread


@pytest.fixture
def trips(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Gets "thread" for each of the thread's round trips, and "loop" for each batch that the loop applies."""
    seen: list[str] = []
    round_trip, apply = Pipeline.round_trip, Applier.apply
    monkeypatch.setattr(Pipeline, "round_trip", lambda self: seen.append("thread") or round_trip(self))
    monkeypatch.setattr(Applier, "apply", lambda *args: seen.append("loop") or apply(*args))
    return seen


@pytest.fixture
def connection(postgres_url: str) -> Any:
    opened = Pipeline(parse_url(postgres_url))
    opened.deadline = math.inf
    yield opened
    opened.close()


@effect(key="step:{number}")
async def step(number: int) -> int:
    return number


@durable_task(name="thread.steps")
async def steps(count: int) -> int:
    return sum([await step(number) for number in range(count)])


async def test_round_trips_of_a_short_run(store: PostgresStore, trips: list[str]) -> None:
    await store._announcer.close()  # The first notifications would use the thread too.
    run = new_run()
    fence = c.Fence(run.id, 1)
    end = c.EndAttempt(fence, AttemptOutcome.SUCCEEDED, RunState.SUCCEEDED, result=b"1")
    for batch, expected in [
        ([create(run)], 2),
        ([create(new_run(), key="key")], 2),
        ([claim()], 2),
        ([claim()], 2),
        ([start(fence)], 1),
        ([finish(fence), end], 1),
        ([create(new_run()), claim()], 3),
    ]:
        trips.clear()
        await store.apply(batch)
        assert trips == ["thread"] * expected, batch


async def test_round_trips_of_a_call_with_a_key(store: PostgresStore, trips: list[str]) -> None:
    await store._announcer.close()

    async def call() -> tuple[list[c.Outcome], int]:
        run = new_run()
        trips.clear()
        batch = [replace(create(run, key="key"), wants_end=True), replace(claim(), run_id=run.id)]
        return await store.apply(batch), len(trips)

    (made, claimed), count = await call()
    assert (len(claimed.runs), count) == (1, 2)
    fence = c.Fence(*made.run_ids, 1)
    await do(store, c.EndAttempt(fence, AttemptOutcome.SUCCEEDED, RunState.SUCCEEDED, result=b"1"))
    (found, claimed), count = await call()
    assert (found.end.result, claimed.runs, count) == (b"1", (), 3)


async def test_a_log_commits_on_the_thread_and_ends_it(postgres_database: str, trips: list[str]) -> None:
    before = set(threading.enumerate())
    async with EffectLog(postgres_database) as log:
        await log.run(steps, 1)
        trips.clear()
        assert await log.run(steps, 20) == 190
        assert set(trips) == {"thread"}
    assert "effectlog-postgres" not in {thread.name for thread in set(threading.enumerate()) - before}


@pytest.mark.parametrize("reason", ["no psycopg", "no C implementation", "one connection"])
async def test_without_a_thread_the_loop_commits(
    reason: str, postgres_database: str, trips: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    if reason == "no psycopg":
        monkeypatch.setitem(sys.modules, "psycopg", None)
        monkeypatch.delitem(sys.modules, pipeline.__name__)
        monkeypatch.delattr(postgres, "pipeline")
    elif reason == "no C implementation":
        monkeypatch.setattr(psycopg.pq, "__impl__", "python")
    store = PostgresStore(postgres_database, pool_size=1 if reason == "one connection" else 5)
    async with EffectLog(store) as log:
        assert await log.run(steps, 4) == 6
    assert set(trips) == {"loop"}


async def test_the_thread_counts_towards_the_pool_size(postgres_database: str) -> None:
    store = OnThread(postgres_database, pool_size=3)
    await store.open()
    try:
        await asyncio.gather(*(store.states(["none"]) for _ in range(10)))
        assert store._users.idle == 2
    finally:
        await store.close()


async def test_a_thread_that_reaches_another_database_is_not_used(
    postgres_database: str,
    trips: list[str],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    other_database: str,
) -> None:
    monkeypatch.setattr(pipeline, "libpq_options", lambda _: libpq_options(parse_url(other_database)))
    with caplog.at_level(logging.INFO, "effectlog"):
        async with EffectLog(postgres_database) as log:
            assert await log.run(steps, 20) == 190
    assert caplog.text.count("reach another database") == 1
    assert trips.count("thread") < 5, "it connected again for each batch"


@pytest.fixture
def other_database(postgres_url: str, postgres_tables: str) -> Any:
    with copied_database(postgres_url, postgres_tables) as url:
        yield url


async def test_a_stopped_server_causes_no_unknown_outcome(
    trips: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    server = await asyncio.to_thread(lambda: Server().start())
    store = OnThread(server.url)
    await store.open()
    try:
        (fence,) = await running(store)
        await asyncio.to_thread(server.stop)
        with monkeypatch.context() as hasty:  # Only here, because the patience limits connecting too.
            hasty.setattr(store._users, "patience", 0.1)
            with pytest.raises(StoreError, match="can't be reached") as raised:
                await do(store, start(fence))
        assert raised.value.transient
        await asyncio.to_thread(server.start)
        await do(store, start(fence))
        trips.clear()
        assert (await do(store, finish(fence))).effect.requests == 1
        assert set(trips) == {"thread"}
    finally:
        await store.close()
        server.stop(how=signal.SIGQUIT)


async def test_the_session_keeps_remote_apply(postgres_database: str) -> None:
    store = OnThread(f"{postgres_database}?synchronous_commit=remote_apply&search_path=public")
    await store.open()
    try:
        fetch = store._thread._pipeline.fetch
        assert await fetch("SHOW synchronous_commit") == [("remote_apply",)]
        assert await fetch("SHOW search_path") == [("pg_catalog",)]
    finally:
        await store.close()


async def test_a_commit_that_fails_after_its_statement_is_not_reported_as_stored(
    store: PostgresStore, postgres_url: str, postgres_schema: str
) -> None:
    (fence,) = await running(store)
    async with psql(postgres_url) as other:
        await other.execute(
            f"ALTER TABLE {postgres_schema}.effects ADD UNIQUE (name) DEFERRABLE INITIALLY DEFERRED"
        )
    await do(store, start(fence, "first"))
    with pytest.raises(StoreError, match="duplicate key"):
        await do(store, start(fence, "second"))


async def test_a_plan_follows_a_growing_table(
    store: PostgresStore, postgres_schema: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(commit_thread, "SIZE_CHECK_INTERVAL", 0.0)
    monkeypatch.setattr(commit_thread, "SIZE_CHECK_BATCHES", 0)
    fetch = store._thread._pipeline.fetch
    await fetch(f"ANALYZE {postgres_schema}.runs")
    await fetch(f"PREPARE probe AS SELECT task FROM {postgres_schema}.runs")
    small = await fetch("EXPLAIN EXECUTE probe")
    for more, replanned in ((1, False), (2000, True)):
        await do(store, create(*(new_run() for _ in range(more))))
        await do(store, claim())
        assert (await fetch("EXPLAIN EXECUTE probe") != small) is replanned


@pytest.mark.slow
async def test_half_a_commit_and_then_silence_is_found_out(postgres_database: str) -> None:
    proxy = Proxy(postgres_database)
    async with proxy.running() as url:
        store = OnThread(url, time_limit=0.8)
        await store.open()
        proxy.lose = "end"
        async with asyncio.timeout(20):
            assert (await do(store, create(new_run()))).created
        assert (proxy.lost, len((await do(store, claim())).runs)) == (1, 1)
        await store.close()


async def test_the_thread_yields_its_connection_to_a_heartbeat(
    postgres_database: str, trips: list[str]
) -> None:
    proxy = Proxy(postgres_database)
    async with proxy.running() as url:
        store = OnThread(url)
        await store.open()
        store._session.start()
        await store._session.wait_up(10)
        proxy.crowded = 1
        await store.renew(c.Renew("a", 5.0, ()))
        trips.clear()
        await running(store)
        assert (trips, store._thread._pipeline) == (["loop", "loop"], None)
        await store.close()


# --- The connection -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        ("text", ["", "NULL", None, 'a"\\,{}\n', "Größe 💶"]),
        ("bytea", [b"", None, bytes(range(256))]),
        ("bigint", [-(2**63), None, 0, 2**63 - 1]),
        ("float8", [0.1, None, math.inf, 1798189961.123456]),
        ("boolean", [True, None, False]),
    ],
)
async def test_values_arrive_unchanged(connection: Pipeline, kind: str, values: list[Any]) -> None:
    query = f"SELECT $1::{kind}, $2::{kind}[], $3::{kind}[], $4::{kind}[], $5::{kind}[]"
    for value in values:
        args = value, values, [value] * 3, [], None
        assert await connection.fetch(query, *args) == [args]


async def test_a_round_trip_larger_than_the_socket_buffers_ends(connection: Pipeline) -> None:
    large, rows = bytes(8_000_000), []
    for _ in range(3):
        connection.send("SELECT $1::bytea", [large], rows)
    connection.round_trip()
    assert rows == [(large,)] * 3


async def test_a_statement_that_an_error_skipped_works_later(connection: Pipeline) -> None:
    connection.send("SELECT 1 / $1::bigint", [0])
    with pytest.raises(RejectedError, match="division by zero"):
        await connection.fetch("SELECT 2")
    assert await connection.fetch("SELECT 2") == [(2,)]
    assert await connection.fetch("SELECT 1 / $1::bigint", 1) == [(1,)]


async def test_an_applications_loaders_change_no_row(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    changed = AdaptersMap(psycopg.adapters)
    changed.register_loader("text", ByteaBinaryLoader)
    monkeypatch.setattr(psycopg.postgres, "adapters", changed)
    assert await request.getfixturevalue("connection").fetch("SELECT 'a'::text") == [("a",)]


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("postgresql://a:p%40+w@db:1/shop", {"user": "a", "password": "p@+w", "port": "1", "dbname": "shop"}),
        ("postgres://db/shop?password=a%20b&host=other", {"password": "a b", "host": "other"}),
        ("postgresql://a@/?host=/run/pg&port=2&database=x", {"host": "/run/pg", "port": "2", "dbname": "x"}),
        (
            "postgresql://[::1]:1,b:2/x",
            {"host": "::1,b", "port": "1,2", "target_session_attrs": "read-write"},
        ),
        ("postgresql://db?sslmode=verify-full&passfile=/p", {"sslmode": "verify-full", "passfile": "/p"}),
        ("postgresql://db?role=a%20b&options=-cjit%3Don", {"options": r"-cjit=on -crole=a\ b"}),
    ],
)
def test_libpq_gets_every_part_of_the_url(url: str, expected: dict[str, str]) -> None:
    assert libpq_options(parse_url(url)).items() >= expected.items()
