"""One worker answers an enqueue, and no run waits for a worker that is full, silent or gone."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from collections import Counter
from typing import Any

import pytest
from support.polling import eventually
from support.postgres_commands import claim, create, do, new_run, psql, running

from effectlog import EffectLog, durable_task
from effectlog._core.worker import claim_loop
from effectlog.store import commands as c
from effectlog.store.postgres import host_processes, liveness, poller, session
from effectlog.store.postgres.store import PostgresStore

NEVER = 3600.0
started: list[str] = []


@durable_task
async def job(name: str, stays: bool = False) -> None:
    started.append(name)
    if stays:
        await asyncio.Event().wait()


class Counting(PostgresStore):
    sent: Counter[str]

    async def apply(self, commands: Any) -> Any:
        self.sent.update(type(command).__name__ for command in commands)
        return await super().apply(commands)

    async def _rows(self, statement: str, *args: Any, **named: Any) -> Any:
        self.sent["poll" if "first_due_at" in statement else statement] += 1
        return await super()._rows(statement, *args, **named)


class Fleet(contextlib.AsyncExitStack):
    """Logs that share only the server, as processes do."""

    def __init__(self, url: str, schema: str) -> None:
        super().__init__()
        self.url, self.schema, self.sent = url, schema, Counter[str]()

    async def log(self) -> EffectLog:
        store = Counting(self.url, schema=self.schema)
        store.sent = self.sent
        return await self.enter_async_context(EffectLog(store, lease=NEVER))

    async def worker(self, concurrency: int = 10) -> poller.PostgresPoller:
        """Return once senders can name the worker."""
        log = await self.log()
        worker = await self.enter_async_context(log.worker(tasks=[job], concurrency=concurrency, drain=0))
        its = worker._claim_loop._poller
        await eventually(lambda: its.owner in its._announcer._shown[1], timeout=30)
        await worker._upkeep.beat()
        return its


@pytest.fixture
async def fleet(postgres_url: str, postgres_schema: str) -> Any:
    started.clear()
    async with Fleet(postgres_url, postgres_schema) as made:
        yield made


@pytest.fixture
def no_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(poller, "POLL", NEVER)
    monkeypatch.setattr(poller, "DEPUTY_WAITS", NEVER)
    monkeypatch.setattr(claim_loop, "IDLE_INTERVAL", NEVER)


async def start_one_by_one(web: EffectLog, runs: int, task: Any = job) -> None:
    for name in map(str, range(runs)):
        await web.enqueue(task, name, stays=True)
        await eventually(lambda name=name: name in started, timeout=30)


@pytest.mark.usefixtures("no_polls")
async def test_each_run_takes_one_claim(fleet: Fleet) -> None:
    for _ in range(4):
        await fleet.worker()
    web = await fleet.log()
    fleet.sent.clear()  # Each open has tried the store's claims.
    await start_one_by_one(web, 8)
    assert fleet.sent["Claim"] == 8


@pytest.mark.usefixtures("no_polls")
@pytest.mark.parametrize("together", [False, True])
async def test_a_full_worker_passes_its_turn_on(fleet: Fleet, together: bool) -> None:
    for _ in range(5):
        await fleet.worker(concurrency=1)
    web = await fleet.log()
    await (web.enqueue_many(job, [("any", True)] * 5) if together else start_one_by_one(web, 5))
    await eventually(lambda: len(started) == 5, timeout=30)


@pytest.mark.usefixtures("no_polls")
async def test_the_deputy_stands_in_for_a_silent_worker(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(poller, "DEPUTY_WAITS", 0.01)
    await fleet.worker()
    monkeypatch.setattr(await fleet.worker(), "hear", lambda *_: None)
    await start_one_by_one(await fleet.log(), 10)


@pytest.mark.usefixtures("no_polls")
async def test_delayed_runs_need_no_poll(fleet: Fleet) -> None:
    for _ in range(3):
        await fleet.worker()
    await start_one_by_one(await fleet.log(), 4, job.with_options(delay=0.05))


@pytest.mark.usefixtures("no_polls")
@pytest.mark.parametrize("payload", ["a token", "", "x  nan y"])
async def test_any_other_notification_finds_an_old_run(fleet: Fleet, payload: str) -> None:
    await fleet.worker()
    await (await fleet.log()).enqueue(job.with_options(delay=NEVER), "old")
    async with psql(fleet.url) as server:
        await server.execute(f"UPDATE {fleet.schema}.runs SET due_at = 1")
        await server.execute("SELECT pg_notify($1, $2)", fleet.schema, payload)
    await eventually(lambda: started == ["old"], timeout=30)


async def test_a_worker_only_polls_beside_healthy_owners(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(poller, "POLL", 0.1)
    for _ in range(2):
        await fleet.worker(concurrency=1)
    await start_one_by_one(await fleet.log(), 2)
    fleet.sent.clear()
    await eventually(lambda: fleet.sent["poll"] >= 10, timeout=30)
    assert not fleet.sent.keys() & {"load_owners", "look_at_owners", "lapsed", "next_lapse"}


@pytest.mark.usefixtures("no_polls")
@pytest.mark.parametrize("pidfd", [True, False])
async def test_a_new_neighbours_exit_needs_no_poll(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, pidfd: bool
) -> None:
    if not pidfd:
        monkeypatch.setattr(host_processes, "_pidfd", lambda _: None)
    its = await fleet.worker()
    owns = f"""if True:
        import asyncio
        from effectlog.store.postgres import PostgresStore
        async def main():
            await (store := PostgresStore({fleet.url!r}, schema={fleet.schema!r})).open()
            await store.liveness.hold("neighbour")
            await asyncio.Event().wait()
        asyncio.run(main())"""
    with subprocess.Popen([sys.executable, "-c", owns]) as neighbour:
        try:
            await eventually(lambda: neighbour.pid in its._liveness.neighbours._pids, timeout=50)
            fleet.sent.clear()
        finally:
            neighbour.kill()
        await eventually(lambda: fleet.sent["lapsed"] > 0, timeout=30)


async def test_only_a_task_without_a_limit_skips_old_runs(store: PostgresStore) -> None:
    await do(store, create(old := new_run(due_at=1.0), new := new_run()))
    assert [run.row.id for run in (await do(store, claim(due_from=2.0))).runs] == [new.id]
    limited = claim(due_from=2.0, tasks=(c.TaskLimit(("task",), 5),))
    assert [run.row.id for run in (await do(store, limited)).runs] == [old.id]


async def test_a_session_ends_when_nothing_needs_it(store: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "IDLE_LIFETIME", 0.0)
    await running(store)
    assert store._session.attempts == 0
    await store.liveness.hold("owner")
    await store.liveness.drop("owner")
    await eventually(lambda: not store._session.up, timeout=30, interval=0.005)
    await store.liveness.hold("owner")
    assert store._session.up


async def test_a_failed_notification_keeps_the_session(
    store: Any, fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(liveness, "greeting", lambda: "too long for the server" * 1000)
    await store.liveness.hold("owner")
    async with psql(fleet.url) as server:
        await server.execute(f"BEGIN; LOCK {fleet.schema}.workers")
        await do(store, create(new_run()))
        await eventually(
            lambda: not store._announcer._wanted and store._announcer._sending.done(), timeout=30
        )
    assert (store._session.up, store._session.opened) == (True, 1)
