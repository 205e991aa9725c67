"""A host whose clock is wrong must neither lengthen nor cut leases, nor make a request look older than it
is."""

from __future__ import annotations

import asyncio
import socket
import time
import uuid
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest
from support.postgres_commands import claim, create, do, new_run, psql, running

from effectlog._base.model import AttemptOutcome, RunState
from effectlog._core.effects import settle_doubt
from effectlog.clock import SystemClock
from effectlog.store import commands as c
from effectlog.store.postgres.server_clock import ServerClock

if TYPE_CHECKING:
    from effectlog.store.postgres.store import PostgresStore

    OpenStore = Callable[..., Awaitable[PostgresStore]]


async def test_the_wall_clock_is_the_servers(
    open_store: OpenStore, monkeypatch: pytest.MonkeyPatch, postgres_url: str
) -> None:
    right = time.time
    monkeypatch.setattr(time, "time", lambda: right() - 3600.0)
    store = await open_store()
    await do(store, create(new_run()))
    async with psql(postgres_url) as connection:
        now = await connection.fetchval("SELECT extract(epoch FROM clock_timestamp())::float8")
    assert abs(store.clock.wall() - now) < 2.0
    run = new_run(delay=0.3)
    await do(store, create(run))
    due = await store.due(["task"])
    assert due.next_in is None or due.next_in < 1.0
    stored = await store.get(run.id)
    assert stored is not None
    assert abs(stored.created_at - now) < 5.0


@pytest.mark.paced
async def test_a_lease_ends_by_the_servers_clock(
    open_store: OpenStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrong, store = await open_store(), await open_store()
    right = time.time
    monkeypatch.setattr(time, "time", lambda: right() + 3600.0)
    (fence,) = await running(wrong, lease=0.6)
    over = c.EndAttempt(fence, AttemptOutcome.EXPIRED, RunState.PENDING, guard=c.Guard.LAPSED)
    assert isinstance(await do(store, over), c.Refused)
    assert await store.lapsed(frozenset()) == []
    await asyncio.sleep(0.7)
    assert [row.id for row in await wrong.lapsed(frozenset())] == [fence.run_id]
    assert await do(wrong, c.Renew("a", 60.0, (fence,))) == c.Renewed(frozenset({fence.run_id}), frozenset())
    assert isinstance(await do(store, over), c.RunMoved)
    assert (await do(store, claim("b", run_id=fence.run_id))).runs[0].row.attempt == 2


async def test_what_was_left_behind_long_ago_is_removed_at_open(
    open_store: OpenStore, postgres_url: str
) -> None:
    store = await open_store()
    await store.liveness.hold("alive")
    await do(store, create(new_run()))
    async with psql(postgres_url) as connection:
        await connection.execute(
            f"INSERT INTO {store._schema}.owners SELECT 'gone', 42, host, pid, process_start, server_start, "
            f"0 FROM {store._schema}.owners"
        )
        await connection.execute(f"UPDATE {store._schema}.owners SET held_at = 0")
        await connection.execute(f"UPDATE {store._schema}.writers SET opened_at = 0")
        await open_store()
        assert await connection.fetchval(f"SELECT array_agg(owner) FROM {store._schema}.owners") == ["alive"]
        assert (
            await connection.fetchval(f"SELECT count(*) FROM {store._schema}.writers WHERE opened_at = 0")
            == 0
        )
    run = new_run()
    assert (await do(store, create(run))).created, "a writer whose row was removed begins a new one"
    assert await store.get(run.id) is not None


@pytest.mark.parametrize("boot", ["boot-7", None], ids=["windows", "no boot id"])
def test_another_hosts_uptime_does_not_count_towards_settle(
    boot: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def identity_on(name: str, card: int) -> str:
        monkeypatch.setattr(socket, "gethostname", lambda: name)
        monkeypatch.setattr(uuid, "getnode", lambda: card)
        return ServerClock().identity

    monkeypatch.setattr("effectlog.clock._boot", lambda: boot)
    monkeypatch.setattr(ServerClock, "boot", lambda _: 9000.0)
    monkeypatch.setattr(settle_doubt, "store_now", lambda _: 1.0)
    released = SystemClock().identity
    assert released == (boot or "wall clock"), "SQLite's leases are shared with earlier releases"
    other, clone, own = identity_on("b", 1), identity_on("a", 2), identity_on("a", 1)
    attempt = SimpleNamespace(engine=SimpleNamespace(store=SimpleNamespace(clock=ServerClock())))
    sent = [settle_doubt._Moment(0.0, 0.0, sender) for sender in (released, other, clone, own)]
    assert [settle_doubt._ago(attempt, moment) for moment in sent] == [1.0, 1.0, 1.0, 9000.0]


def test_a_servers_clock_that_is_set_forward_is_named(caplog: pytest.LogCaptureFixture) -> None:
    """All leases end by it, and each takeover says only that its owner's lease ran out."""
    clock = ServerClock()
    for shown in (1e9, 1e9 + 5, 1e9 + 1):  # An answer may have taken its time.
        clock.seen(shown)
    assert caplog.text == ""
    clock.seen(1e9 + 61)
    assert "the server's clock was set forward by 60 s" in caplog.text
