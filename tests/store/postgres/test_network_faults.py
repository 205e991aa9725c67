"""A network that silently forgets idle connections must cost a moment, not a lease or a second request."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import AsyncIterator, Iterator

import pytest
from support import APPS, ROOT
from support.polling import eventually
from support.postgres_commands import create, do, finish, new_run, running, start
from support.postgres_server import Server
from support.proxy import Proxy

from effectlog import EffectLog, durable_task
from effectlog.codec import JsonCodec
from effectlog.store import commands as c
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.rows import NewRun, StoredRun


@pytest.fixture
async def forgetful(
    way: type[PostgresStore], postgres_url: str, postgres_schema: str
) -> AsyncIterator[tuple[Proxy, PostgresStore]]:
    proxy = Proxy(postgres_url)
    async with proxy.running() as url:
        store = way(url, schema=postgres_schema, time_limit=0.5)
        await store.open()
        yield proxy, store
        await store.close()


@pytest.mark.paced
async def test_a_completion_crosses_to_a_fresh_connection(forgetful: tuple[Proxy, PostgresStore]) -> None:
    proxy, store = forgetful
    (fence,) = await running(store)
    await do(store, start(fence))
    proxy.forget()
    begun = time.monotonic()
    finished = await do(store, finish(fence))
    assert time.monotonic() - begun < 5.0
    assert (finished.effect.requests, finished.effect.result) == (1, b"1")


@pytest.mark.slow
@pytest.mark.paced
async def test_a_heartbeat_crosses_before_the_lease_ends(forgetful: tuple[Proxy, PostgresStore]) -> None:
    proxy, store = forgetful
    (fence,) = await running(store, lease=5.0)
    await do(store, c.Renew("a", 5.0, (fence,)))
    proxy.forget()
    assert await do(store, c.Renew("a", 5.0, (fence,))) == c.Renewed(frozenset(), frozenset())


@pytest.mark.slow
@pytest.mark.paced
async def test_the_session_notices_by_itself(forgetful: tuple[Proxy, PostgresStore]) -> None:
    proxy, store = forgetful
    await store.liveness.hold("owner")
    session = store._session
    assert session is not None
    opened = session.opened
    proxy.forget()
    deadline = time.monotonic() + 8
    while session.opened == opened or not session.up:
        await store.changed()
        assert time.monotonic() < deadline, "a session that answers nothing counts as alive"
    assert await store.liveness.dead(frozenset({"owner"})) == frozenset()
    (fence,) = await running(store, "owner")
    assert isinstance(await do(store, start(fence)), c.EffectStored)


async def _fill(store: PostgresStore, count: int) -> None:
    """Let so many connections of the pool be open and idle."""
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(count):
            await stack.enter_async_context(store._users.lend(limit=60.0))
    # A worker's read may have queued for one meanwhile.
    await eventually(lambda: store._users.idle == count, timeout=10)


@pytest.mark.timed
async def test_a_full_pool_costs_one_time_limit(
    way: type[PostgresStore], postgres_url: str, postgres_schema: str
) -> None:
    proxy = Proxy(postgres_url)
    async with proxy.running() as url:
        store = way(url, schema=postgres_schema, pool_size=20, time_limit=0.5)
        await store.open()
        await _fill(store, 19)
        proxy.forget()
        begun = time.monotonic()
        await do(store, create(new_run("after")))
        await asyncio.gather(*(store.states(["after"]) for _ in range(20)))
        assert time.monotonic() - begun < 2.0, "each lost connection was waited for"
        await store.close()


started = asyncio.Event()


@durable_task(name="starts-after-silence")
async def starts() -> None:
    started.set()


@pytest.mark.slow
@pytest.mark.paced
async def test_new_work_starts_after_one_time_limit(postgres_url: str, postgres_schema: str) -> None:
    """With the default of 8 s that is less than 12 s, whatever the pool."""
    started.clear()
    proxy = Proxy(postgres_url)
    async with (
        proxy.running() as url,
        EffectLog(PostgresStore(postgres_url, schema=postgres_schema)) as other,
    ):
        store = PostgresStore(url, schema=postgres_schema, pool_size=20, time_limit=2.0)
        async with EffectLog(store) as log, log.worker():
            await asyncio.wrap_future(log.run_service.engine.call(_fill(store, 19)))
            proxy.forget()
            await other.enqueue(starts)
            enqueued = time.monotonic()
            await eventually(started.is_set, timeout=6.0)
            assert time.monotonic() - enqueued < 6.0


# Three hosts, one cut off from the server: it must stop before the other one begins, and its late writes
# must not count. The hosts are network namespaces with process namespaces of their own, so that no host
# sees another's processes.

PROGRAM = APPS / "host_program.py"
LEASE = 2.0


def _run(*command: str) -> bool:
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


class Network:
    """Namespaces for the server and two hosts, each host on a cable of its own to the server."""

    def __init__(self) -> None:
        self._mark = uuid.uuid4().hex[:5]
        self.server = f"el-{self._mark}-s"

    def host(self, name: str) -> str:
        return f"el-{self._mark}-{name}"

    def cable(self, name: str) -> str:
        return f"el{self._mark}{name}"

    def lay(self) -> None:
        assert _run("ip", "netns", "add", self.server)
        for number, name in enumerate("ab"):
            host, cable, far = self.host(name), self.cable(name), f"{self.cable(name)}f"
            for command in (
                f"ip netns add {host}",
                f"ip link add {cable} netns {self.server} type veth peer name {far} netns {host}",
                f"ip -n {self.server} addr add 10.77.{number}.1/24 dev {cable}",
                f"ip -n {self.server} link set {cable} up",
                f"ip -n {host} addr add 10.77.{number}.2/24 dev {far}",
                f"ip -n {host} link set {far} up",
            ):
                assert _run(*command.split()), command
        assert _run("ip", "-n", self.server, "link", "set", "lo", "up")

    def remove(self) -> None:
        for name in (self.server, self.host("a"), self.host("b")):
            _run("ip", "netns", "del", name)

    def plug(self, name: str, state: str) -> None:
        assert _run("ip", "-n", self.server, "link", "set", self.cable(name), state)


def _why_not() -> str | None:
    if shutil.which("ip") is None or shutil.which("unshare") is None:
        pytest.skip("needs ip (apt-get install iproute2) and unshare (util-linux)")
    if os.geteuid() != 0:
        return "needs root to make network namespaces"
    network = Network()
    try:
        network.lay()
    except AssertionError as error:
        return f"network namespaces can't be made here: {error}"
    finally:
        network.remove()
    return None


@pytest.fixture
def network() -> Iterator[Network]:
    reason = _why_not()
    if reason is not None:
        pytest.skip(reason)
    network = Network()
    network.lay()
    yield network
    network.remove()


@pytest.fixture
def server(network: Network) -> Iterator[Server]:
    as_nobody = ("setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups")
    server = Server(inside=("ip", "netns", "exec", network.server, *as_nobody), listen_addresses="*")
    with (server.data / "pg_hba.conf").open("a") as rules:
        rules.write("host all all 10.77.0.0/16 trust\n")
    server.start()
    yield server
    server.stop(how=signal.SIGQUIT)


class Host:
    """A worker process on a host, and what it has told."""

    def __init__(self, network: Network, server: Server, name: str, number: int) -> None:
        url = f"postgresql://postgres@10.77.{number}.1:{server.port}/postgres"
        inside = (
            "ip",
            "netns",
            "exec",
            network.host(name),
            "unshare",
            "-p",
            "-f",
            "--mount-proc",
            "--kill-child",
        )
        self._command = (*inside, sys.executable, str(PROGRAM), url, name, str(LEASE))
        self.told: list[tuple[str, float, str]] = []
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        self._process = await asyncio.create_subprocess_exec(
            *self._command, stdout=asyncio.subprocess.PIPE, env=environment
        )
        self._reading = asyncio.ensure_future(self._read())
        await self.wait_for("ready")

    async def _read(self) -> None:
        assert self._process is not None
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            what, at, *about = line.decode().split()
            self.told.append((what, float(at), " ".join(about)))

    async def wait_for(self, what: str, seconds: float = 20.0) -> float:
        """When it was first told."""
        await eventually(
            lambda: [told for told, _, _ in self.told], lambda told: what in told, timeout=seconds
        )
        return next(at for told, at, _ in self.told if told == what)

    async def stop(self) -> None:
        assert self._process is not None
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self._process.wait()
        await self._reading  # The pipe is closed only at its end.


@pytest.mark.slow
@pytest.mark.paced
async def test_a_partitioned_owner_stops_before_the_other_begins(network: Network, server: Server) -> None:
    store = PostgresStore(server.socket_url)
    await store.open()
    await store.apply([_new_run()])
    a, b = Host(network, server, "a", 0), Host(network, server, "b", 1)
    await a.start()
    await a.wait_for("request")
    await b.start()
    network.plug("a", "down")
    cut = time.monotonic()
    began = await b.wait_for("request")
    assert cut + LEASE / 2 < began < cut + LEASE + 3.0
    ended = await _ended(store)
    network.plug("a", "up")
    await a.wait_for("lost", 30.0)
    (why,) = [about for what, _, about in a.told if what == "lost"]
    # Whichever notices first, the request to the store or the lease: it is the network that failed.
    assert why.startswith(("LeaseLost: ", "StoreError: "))
    assert "the store was unavailable" in why or "has not answered" in why
    last = max(at for what, at, _ in a.told if what == "request")
    assert last < min(began, cut + LEASE), "both executed the run at one time"
    after = await store.get("cut-off")
    assert after is not None
    assert after.row == ended.row
    assert [attempt.owner for attempt in after.attempts] == [attempt.owner for attempt in ended.attempts]
    assert len(after.attempts) == 2
    assert after.result is not None
    assert b"b" in after.result
    await a.stop()
    await b.stop()
    await store.close()


def _new_run() -> c.CreateRuns:
    return c.CreateRuns((NewRun("cut-off", "cut_off", JsonCodec().encode({})),), "cut_off")


async def _ended(store: PostgresStore) -> StoredRun:
    return await eventually(
        lambda: store.get("cut-off"),
        lambda stored: stored is not None and stored.row.state.ended,
        interval=0.05,
    )
