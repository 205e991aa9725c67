"""A server restart ends every session at once; the whole fleet must keep its runs over it."""

from __future__ import annotations

import asyncio
import logging
import signal
import time
from collections.abc import Iterator
from datetime import timedelta
from urllib.parse import urlsplit

import pytest
from support.polling import eventually
from support.postgres_commands import create, do, finish, new_run, psql, running, start
from support.postgres_server import Server

from effectlog import EffectLog, durable_task, effect
from effectlog._tools.doctor.examination import examine
from effectlog._tools.operator.workers import workers_of
from effectlog.store import commands as c
from effectlog.store.postgres import session as postgres_session
from effectlog.store.postgres.store import PostgresStore


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    server = Server().start()
    yield server
    server.stop(how=signal.SIGQUIT)


@pytest.mark.slow
@pytest.mark.paced
@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGQUIT], ids=["shut down", "crashed"])
async def test_the_fleet_keeps_its_runs(how: signal.Signals, server: Server, postgres_schema: str) -> None:
    fleet = [PostgresStore(server.url, schema=postgres_schema, grace=0.3) for _ in range(3)]
    for store in fleet:
        await store.open()
    owners = [f"owner-{n}" for n in range(3)]
    fences = []
    for store, owner in zip(fleet, owners, strict=True):
        await store.liveness.hold(owner)
        fences += await running(store, owner)
    seen = set[str]()
    watching = asyncio.ensure_future(_watch(fleet, owners, seen))
    await asyncio.to_thread(server.stop, how=how)
    # Handed in while the server is away: it waits, and lands once.
    waiting = asyncio.ensure_future(do(fleet[0], start(fences[0])))
    await asyncio.sleep(0.3)
    await asyncio.to_thread(server.start)
    assert (await waiting).effect.requests == 1
    for store, owner, fence in zip(fleet, owners, fences, strict=True):
        assert await do(store, c.Renew(owner, 60.0, (fence,))) == c.Renewed(frozenset(), frozenset())
    assert (await do(fleet[0], finish(fences[0]))).effect.result == b"1"
    await asyncio.sleep(0.5)  # More than a grace with the server up: now everybody must have its lock again.
    watching.cancel()
    assert seen == set()
    for store in fleet:
        await store.close()


async def _watch(fleet: list[PostgresStore], owners: list[str], seen: set[str]) -> None:
    """What a takeover would act on, looked at all the time."""
    while True:
        for store in fleet:
            try:
                seen |= await store.liveness.dead(frozenset(owners))
            except Exception:
                await asyncio.sleep(0.01)
        await asyncio.sleep(0.01)


@pytest.mark.slow
async def test_a_lock_that_this_server_never_saw_proves_nothing(server: Server, postgres_schema: str) -> None:
    owner = PostgresStore(server.url, schema=postgres_schema)
    await owner.open()
    await owner.liveness.hold("owner")
    assert owner._session is not None
    await owner._session.close()
    other = PostgresStore(server.url, schema=postgres_schema, grace=0.0)
    await other.open()
    await asyncio.to_thread(server.stop)
    await asyncio.to_thread(server.start)
    assert await other.liveness.dead(frozenset({"owner"})) == frozenset()
    await owner.close()
    await other.close()


@pytest.mark.slow
@pytest.mark.paced
async def test_nobody_spins_while_the_server_is_down(server: Server, postgres_schema: str) -> None:
    store = PostgresStore(server.url, schema=postgres_schema, patience=3.0)
    await store.open()
    session = store._session
    assert session is not None
    session.start()
    assert await session.wait_up(5)
    await asyncio.to_thread(server.stop)
    before, cpu = session.attempts, time.process_time()
    await asyncio.sleep(2.0)
    assert 1 <= session.attempts - before <= 12
    assert time.process_time() - cpu < 0.5
    await asyncio.to_thread(server.start)
    assert await session.wait_up(3)
    assert (await do(store, create(new_run()))).created
    await store.close()


# A worker that can't get its session back starts nothing: nobody is told, and it takes runs from those that
# could.

ROLE = "worker_without_session"


@effect(key="charge:{n}")
async def charge(n: int) -> int:
    return n


@durable_task(name="session.charges")
async def charges(n: int) -> int:
    return await charge(n)


@pytest.mark.slow
async def test_it_is_told_and_leaves_the_runs_to_others(
    postgres_database: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_session, "_WARN_AFTER", 0.3)
    caplog.set_level(logging.INFO, "effectlog")
    parts = urlsplit(postgres_database)
    url = parts._replace(netloc=f"{ROLE}:s3cret@{parts.hostname}:{parts.port}").geturl()

    def told(what: str) -> bool:
        return any(what in record.getMessage() for record in caplog.records)

    async with psql(postgres_database) as server, EffectLog(postgres_database) as peers:
        await server.execute(f"CREATE ROLE {ROLE} SUPERUSER LOGIN PASSWORD 's3cret'")
        try:
            async with EffectLog(url) as log, log.worker(name="cut off"):
                assert await (await log.enqueue(charges, 1)).result(10) == 1
                # Nobody can miss who was never seen.
                await eventually(lambda: workers_of(peers.run_service))
                await server.execute(f"ALTER ROLE {ROLE} NOLOGIN")
                await server.execute(
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = "
                    "'effectlog session' AND usename = $1",
                    ROLE,
                )
                await eventually(lambda: told("claims no run and starts no effect"), timeout=10)
                assert told("is not permitted to log in")
                assert not told("s3cret")

                (problem,) = (await examine(peers.run_service, timedelta(days=7))).problems
                assert "worker cut off (pid " in problem
                assert "has no session with the server" in problem

                run = await peers.enqueue(charges, 2)
                async with peers.worker(name="peer"):
                    assert await run.result(10) == 2
                assert [attempt.worker for attempt in (await run.record()).attempts] == ["peer"]

                waiting = await peers.enqueue(charges, 3)
                await server.execute(f"ALTER ROLE {ROLE} LOGIN")
                assert await waiting.result(10) == 3
                assert told("the session reconnected")
                (only,) = (await waiting.record()).attempts
                assert only.worker == "cut off"
                assert (await examine(peers.run_service, timedelta(days=7))).problems == []
        finally:
            await server.execute(f"DROP OWNED BY {ROLE}; DROP ROLE {ROLE}")
