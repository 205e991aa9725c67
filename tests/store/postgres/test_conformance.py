"""A store that breaks a rule loses work or doubles effects: the whole conformance suite, on the real
server."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from unittest.mock import patch

import pytest
from support.postgres_commands import create, do, new_run, psql
from support.terminal import Done, Terminal

from effectlog.errors import StoreError, StoreRefused
from effectlog.store import commands as c
from effectlog.store.postgres import store as dry_run
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.probe import DryRunTarget, prove
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import StoredRun
from effectlog.testing import conformance
from effectlog.testing.conformance import GUARANTEES, check_store
from effectlog.testing.conformance.features import APPROVALS, CHILDREN


@pytest.mark.timeout(180)
async def test_the_store_gives_every_guarantee(open_store: Callable[..., Awaitable[PostgresStore]]) -> None:
    store = await open_store()
    waiting, ended = new_run(due_at=0.0), new_run()
    await store.apply([create(waiting, key="k"), create(ended)])
    await store.apply([c.CancelRun(ended.id)])
    before = await store.find(RunFilter())
    report = await check_store(open_store)
    report.raise_if_failed()
    assert len(report.passed) == len(GUARANTEES)
    assert await store.find(RunFilter()) == before, "the check changed what it did not make"


async def test_the_check_finds_a_query_that_lists_void_questions(postgres_database: str) -> None:
    async def open_store() -> PostgresStore:
        store = PostgresStore(postgres_database)
        await store.open()
        statement = store._sql["unanswered"].replace(", 'void'", "")
        store._commits._sql = {**store._sql, "unanswered": statement}
        return store

    report = await check_store(open_store, only={one.name for one in APPROVALS.guarantees})
    (failure,) = report.failed
    assert "after a cancel and a retry" in failure.reason


async def test_a_worker_that_checks_a_wait_meanwhile_fails_no_guarantee(postgres_database: str) -> None:
    """Workers check the waits of every task, and lock both the waiting run and the awaited ones."""
    in_waits: list[str] = []

    class BesideAWorker(PostgresStore):
        last: Sequence[c.Command] = ()

        async def apply(self, commands: Sequence[c.Command]) -> list[c.Outcome]:
            is_repeat, self.last = commands == self.last, commands
            match commands:
                case [c.EndAttempt(fence=fence, wait=c.Wait(runs=awaited))] if awaited:
                    in_waits.extend([fence.run_id, *awaited])
                case [c.Claim() | c.RetryRun()] if not is_repeat:
                    async with worker.transaction():
                        await worker.execute(
                            "SELECT 1 FROM effectlog.runs WHERE id = ANY($1) FOR UPDATE", in_waits
                        )
                        return await super().apply(commands)
            return await super().apply(commands)

    async def open_store() -> PostgresStore:
        store = BesideAWorker(postgres_database)
        await store.open()
        return store

    async with psql(postgres_database) as worker:
        report = await check_store(open_store, only={one.name for one in CHILDREN.guarantees})
    report.raise_if_failed()
    assert in_waits


@pytest.mark.parametrize("way", [PostgresStore])
async def test_the_check_at_open_is_remembered_with_the_schema(store: PostgresStore) -> None:
    assert await store.mark() is None
    await prove(store)
    mark = await store.mark()
    assert mark is not None
    await prove(store)
    assert await store.find(RunFilter()) == []
    created = await do(store, create(new_run()))
    assert created.created


async def test_a_process_that_dies_in_the_check_leaves_nothing_of_it_to_others(
    open_store: Callable[..., Awaitable[PostgresStore]],
) -> None:
    store, other = await open_store(), await open_store()
    seen: list[int] = []

    async def look(stage: DryRunTarget) -> None:
        run = new_run()
        await stage.apply([create(run), c.Claim("owner", "probe", 60.0, (c.TaskLimit((run.task,)),), 1)])
        assert await stage.get(run.id) is not None
        seen.append(len(await other.find(RunFilter())))
        raise ZeroDivisionError

    with pytest.raises(StoreError):
        await store.dry_run(look)
    assert seen == [0]
    assert await store.find(RunFilter()) == []


@pytest.mark.parametrize("way", [PostgresStore])
async def test_a_store_that_fails_in_the_dry_run_is_refused_by_the_guarantee(
    store: PostgresStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def forgetful(*_: object) -> list[StoredRun]:
        return []

    monkeypatch.setattr(dry_run, "load_whole", forgetful)
    with pytest.raises(StoreRefused, match="owner and lease are stored"):
        await prove(store)
    assert await store.mark() is None


async def test_check_store_misses_a_session_lock_that_does_nothing_unless_the_store_needs_none(
    postgres_database: str, tmp_path: Path
) -> None:
    (live,) = (one for one in GUARANTEES if one.name == "a live owner is not taken for dead")

    async def check(url: str) -> Done:
        with patch.object(conformance, "GUARANTEES", (live,)):  # The others take seconds.
            return await asyncio.to_thread(Terminal(tmp_path).inside, "check-store", url)

    assert (await check(postgres_database)).code == 0
    async with psql(postgres_database) as connection:
        await connection.execute(
            "ALTER FUNCTION pg_catalog.pg_advisory_lock(bigint) RENAME TO real_advisory_lock; "
            "CREATE FUNCTION pg_catalog.pg_advisory_lock(bigint) RETURNS void LANGUAGE sql AS ''"
        )
        done = await check(postgres_database)
        assert (done.code, done.out.startswith(f"MISSING  {live.name}: ")) == (1, True)
        (advice,) = re.findall(r"Add (\S+) to the URL", done.out)
        assert (await check(postgres_database + advice)).code == 0
        assert await connection.fetch("SELECT * FROM effectlog.owners") == []
