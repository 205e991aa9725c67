"""What a process costs the server: round trips of a cold start, connections, and versions of its rows."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from typing import Any

import pytest
from support.polling import eventually
from support.postgres_commands import create, do, finish, new_run, psql, running, start
from support.proxy import Proxy
from support.round_trips import RoundTrips
from support.ways import OnThread

from effectlog import EffectLog, durable_task, effect
from effectlog.store import commands as c
from effectlog.store.postgres import database_identity, pool, session
from effectlog.store.postgres.own_writes import commit_thread, durable_commit
from effectlog.store.postgres.pipeline import Pipeline
from effectlog.store.postgres.store import PostgresStore


class Wires(Proxy):
    """Counts the round trips of each connection, and the connections that are open."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.each: list[RoundTrips] = []
        self.open = 0

    @property
    def trips(self) -> int:
        return sum(request != b"X\0\0\0\4" for one in self.each for request in one.requests)  # No goodbyes.

    async def _serve(self, *client: Any) -> None:
        self.each.append(one := RoundTrips(self._upstream.geturl()))
        one._writers = self._writers
        self.open += 1
        await one._serve(*client)
        self.open -= 1


@effect(key="charge:{order}")
async def charge(order: str) -> str:
    return order


@durable_task(key="{order}")
async def pay(order: str) -> str:
    return await charge(order)


@pytest.fixture
def unhurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow machine causes no ping and no further connection."""
    monkeypatch.setattr(session, "PING", 60.0)
    monkeypatch.setattr(commit_thread, "SHORT_WAIT", 60.0)
    monkeypatch.setattr(pool, "SHORT_WAIT", 60.0)
    monkeypatch.setattr(pool, "_FIRST_WAIT", 60.0)


@pytest.mark.usefixtures("unhurried")
async def test_a_cold_start_and_a_process_that_only_enqueues(postgres_database: str) -> None:
    async with EffectLog(postgres_database):  # A new store is proved once.
        wires = Wires(postgres_database)
    async with wires.running() as url:
        log = EffectLog(url)
        for order in ("cold", "again"):
            async with log:
                assert await log.run(pay, order) == order
            assert len(wires.each) == 2
            assert wires.trips <= 25
            wires.each.clear()
        async with log:
            for number in range(12):
                await asyncio.gather(*(log.enqueue(pay, f"{number}{caller}") for caller in "abc"))
        assert len(wires.each) == 2
        await eventually(lambda: not wires.open, timeout=30)
    async with psql(postgres_database) as server:
        assert not await server.fetch("SELECT FROM effectlog.writers UNION ALL SELECT FROM effectlog.owners")


async def test_a_worker_gives_up_the_connections_of_a_burst(
    postgres_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "TRIM_INTERVAL", 0.2)
    wires = Wires(postgres_database)

    async def burst() -> int:
        await store.renew(c.Renew("a", 5.0, ()))
        async with contextlib.AsyncExitStack() as loans:
            for _ in range(4):
                await loans.enter_async_context(store._users.lend(limit=60.0))
            return wires.open

    async with wires.running() as url, EffectLog(store := PostgresStore(url)) as log, log.worker():
        assert await asyncio.wrap_future(log.run_service.engine.call(burst())) == 7
        await eventually(lambda: wires.open == 4, timeout=30)
        assert await (await log.enqueue(pay, "later")).result(30) == "later"


async def test_short_reads_share_a_connection_but_pass_a_slow_one(
    store: PostgresStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.states(["none"])
    with monkeypatch.context() as patient:
        patient.setattr(pool, "SHORT_WAIT", 60.0)
        await asyncio.gather(*(store.states(["none"]) for _ in range(3)))
    assert store._users.idle == 1
    async with store._users.lend(limit=60.0), asyncio.timeout(30):
        assert await store.states(["none"]) == {}


async def test_a_read_passes_a_busy_commit_thread(postgres_database: str) -> None:
    async with EffectLog(store := PostgresStore(postgres_database), check_store=False) as log:
        names: asyncio.Queue[object] = asyncio.Queue()
        loop, engine = asyncio.get_running_loop(), log.run_service.engine
        store.hand_over(
            lambda _: loop.call_soon_threadsafe(names.put_nowait, engine.call(store.task_names()).result(30))
        )
        assert await names.get() == []


@pytest.mark.parametrize("lose", ["answer", "message", "late"])
async def test_writer_rows_are_replaced_and_still_tell_whether_a_commit_landed(
    way: type[PostgresStore], lose: str, postgres_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (durable_commit, commit_thread):
        monkeypatch.setattr(module, "COMMITS_PER_ROW", 4)
    proxy, seen = Proxy(postgres_database), set()
    async with proxy.running() as url, psql(postgres_database) as server:
        store = way(url)
        await store.open()
        (fence,) = await running(store)
        for key in "abc":
            proxy.lose = lose
            assert (await do(store, start(fence, key))).effect.requests == 1
            for command in (finish(fence, key), *(create(new_run()) for _ in range(2))):
                await do(store, command)
                ((writer, versions),) = await server.fetch("SELECT id, batch FROM effectlog.writers")
                assert versions <= 5  # One more if the thread had to connect first.
                seen.add(writer)
        with contextlib.suppress(OSError):  # The store may have ended those sessions.
            await proxy.deliver()
        assert (proxy.lost, len(seen) > 3) == (3, True)
        assert [one.requests for one in (await store.get(fence.run_id)).effects] == [1] * 3
        await store.close()


async def test_a_status_report_is_one_statement(
    postgres_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, sent, transmit = OnThread(postgres_database), [], Pipeline._transmit
    await store.open()
    monkeypatch.setattr(Pipeline, "_transmit", lambda self, some: sent.extend(some) or transmit(self, some))
    for polled in (1.0, None):
        await do(store, c.ReportWorker("owner", "worker", "host", 1, 1, polled, ("a",)))
    (row,) = await store.workers()
    assert (len(sent), row.claimed_at, row.tasks) == (2, 1.0, ("a",))
    assert store._server_clock._last[0] == row.beat_at
    await store.close()


async def test_the_checks_and_written_out_arguments_lose_nothing(postgres_database: str) -> None:
    url = f"{postgres_database}?extra_float_digits=-5&standard_conforming_strings=off"
    store, owner = PostgresStore(url), "o'; \\' $1 💶\\"
    await store.open()
    await store.liveness.hold(owner)
    async with psql(postgres_database) as server:
        assert store._database == await database_identity.which_database(server, store._sql)
        assert await server.fetchval("SELECT owner FROM effectlog.owners") == owner
    await store.close()


_FORKS_BEFORE_ITS_SESSION = """
import asyncio, os, sys
from effectlog.store.postgres.store import PostgresStore

async def main():
    store = PostgresStore(sys.argv[1])
    await store.open()
    if os.fork():
        await store.liveness.hold("owner")
    else:
        sys.stdin.read()
    os._exit(0)

asyncio.run(main())
"""


async def test_a_child_forked_before_the_session_keeps_no_dead_parent_alive(postgres_database: str) -> None:
    store = PostgresStore(postgres_database, grace=0)
    await store.open()
    command = [sys.executable, "-c", _FORKS_BEFORE_ITS_SESSION, postgres_database]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as parent:
        assert await asyncio.to_thread(parent.wait) == 0
        async with asyncio.timeout(20):
            while not await store.liveness.dead(frozenset({"owner"})):
                await store.changed()
    await store.close()
