"""What an owner records is decided on rows that its process knows: out of date, they must decide nothing."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Any

import pytest
from support.polling import eventually
from support.postgres_commands import claim, create, do, finish, new_run, psql, running, start
from support.postgres_server import Server
from support.ways import stored_at_once

from effectlog._base.model import AttemptOutcome, EffectState, RunState
from effectlog.store import commands as c
from effectlog.store.postgres.own_writes.optimistic_commit import KnownRuns
from effectlog.store.rows import Question
from effectlog.store.sql.statements import columns_in, statements
from effectlog.testing.conformance import check_store

if TYPE_CHECKING:
    from effectlog.store.postgres.store import PostgresStore

    OpenStore = Callable[..., Awaitable[PostgresStore]]

SUCCEEDED = AttemptOutcome.SUCCEEDED, RunState.SUCCEEDED


async def _journal(store: PostgresStore, fence: c.Fence) -> dict[str, Any]:
    run = await store.get(fence.run_id)
    return {effect.key: effect for effect in run.effects} if run is not None else {}


async def test_each_batch_of_a_run_is_one_round_trip(store: PostgresStore) -> None:
    (fence,) = await running(store)
    stored = stored_at_once(store)
    await do(store, start(fence, "first"))
    await store.apply([finish(fence, "first"), start(fence, "second")])
    end = c.EndAttempt(fence, *SUCCEEDED, result=b"1")
    told = await store.apply([finish(fence, "second"), end])
    assert stored == [True] * 3
    assert told == [c.EffectStored((await _journal(store, fence))["second"]), c.RunMoved(RunState.SUCCEEDED)]
    run = await store.get(fence.run_id)
    assert run is not None
    assert (run.row.state, run.result, run.attempts[0].outcome) == (RunState.SUCCEEDED, b"1", SUCCEEDED[0])


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.gate_runs("thread")
async def test_every_guarantee_is_given_where_nothing_is_known(
    open_store: OpenStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other way alone; the suite of all stores runs over both."""
    monkeypatch.setattr(KnownRuns, "decide", lambda *_: None)
    (await check_store(open_store)).raise_if_failed()


async def test_an_effect_that_changes_while_its_outcome_is_sent_keeps_both(
    store: PostgresStore, postgres_url: str, postgres_schema: str
) -> None:
    """The statement has begun, and sees nothing newer: only the row itself can tell it."""
    (fence,) = await running(store)
    await do(store, start(fence))
    stored = stored_at_once(store)
    async with psql(postgres_url) as other:
        await other.execute("BEGIN")
        await other.execute(
            f"UPDATE {postgres_schema}.effects SET version = version + 1, evidence = 'seen' WHERE run_id = $1",
            fence.run_id,
        )
        finishing = asyncio.ensure_future(do(store, finish(fence)))
        await _waits_for_a_lock(postgres_url)
        await other.execute("COMMIT")
        finished = await finishing
    assert stored == [False]
    assert (finished.effect.state, finished.effect.evidence) == (EffectState.COMPLETED, "seen")


async def _waits_for_a_lock(url: str) -> None:
    async with psql(url) as looking:
        query = (
            "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
        )
        await eventually(lambda: looking.fetchval(query), interval=0.005)


@pytest.mark.parametrize("force", [False, True])
async def test_a_run_that_others_cancel_starts_nothing(open_store: OpenStore, force: bool) -> None:
    store, other = await open_store(), await open_store()
    (fence,) = await running(store)
    await do(store, start(fence, "first"))
    await do(other, c.CancelRun(fence.run_id, force=force))
    refused = await do(store, start(fence, "second"))
    assert refused.reason is (c.Refusal.NOT_OWNER if force else c.Refusal.CANCELLING)
    assert "second" not in await _journal(store, fence)


async def test_a_lease_that_has_ended_starts_nothing(store: PostgresStore) -> None:
    (fence,) = await running(store, lease=0.2)
    await do(store, start(fence, "first"))
    await asyncio.sleep(0.25)
    assert (await do(store, start(fence, "second"))).reason is c.Refusal.NOT_OWNER


async def test_a_doubt_that_this_process_does_not_know_of_holds_the_run(open_store: OpenStore) -> None:
    """Another process has the row of an effect in doubt: here the run looks as if it could end."""
    store, other = await open_store(), await open_store()
    (fence,) = await running(store)
    stored = stored_at_once(store)
    held = start(fence, "held")
    await do(
        other,
        c.StartEffect(**{name: getattr(held, name) for name in held.__struct_fields__} | {"policy": "hold"}),
    )
    assert await do(store, c.EndAttempt(fence, *SUCCEEDED, result=b"1")) == c.RunMoved(RunState.HELD)
    assert stored == [False]


@pytest.mark.parametrize("here", [False, True])
async def test_what_a_person_was_asked_about_starts_by_what_is_stored(
    open_store: OpenStore, here: bool
) -> None:
    """Wherever it was asked: only the marks say whether that was approved, whatever code of now asks."""
    store, other = await open_store(), await open_store()
    (fence,) = await running(store)
    stored = stored_at_once(store)
    await do(store if here else other, c.Ask(fence, "charge", Question("charge", None, {})))
    assert (await do(store, start(fence))).reason is c.Refusal.UNAPPROVED
    held = c.EndAttempt(fence, AttemptOutcome.HELD, RunState.HELD, asks=("charge",))
    assert await do(store, held) == c.RunMoved(RunState.HELD)
    assert True not in stored


def test_the_commit_of_a_runs_end_checks_each_column_that_others_may_change() -> None:
    """The whole row is written at the end of a run, as this process knows it."""
    asked_for = statements("postgres")["commit_ends"].partition("saved AS")[0]
    asked_for = asked_for.replace("\n", " ")
    unasked = {column for column in columns_in("postgres", "run_columns") if f"r.{column} " not in asked_for}
    never_set_while_it_runs = {"attempt_outcome", "finished_at", "waiting", "error_type", "error_message"}
    assert unasked - {"id", "task", "error_traceback", "asked"} == never_set_while_it_runs, (
        "a run is written with what this process knows of these columns: ask for them in of_known_runs"
    )


@pytest.fixture
def lazy_server() -> Iterator[Server]:
    """One whose log is flushed by nothing but a commit that asks for it."""
    server = Server(synchronous_commit="off", wal_writer_delay="10s", autovacuum="off").start()
    yield server
    server.stop(how=signal.SIGQUIT)


@pytest.mark.slow
async def test_each_batch_is_one_commit_that_is_on_the_disk(
    way: type[PostgresStore], lazy_server: Server
) -> None:
    store = way(lazy_server.url)
    await store.open()
    await store._announcer.close()  # A notification writes to the log too, and needs no flush.
    (fence,) = await running(store)
    stored = stored_at_once(store)
    async with psql(lazy_server.url) as looking:
        records = [record(fence, key) for key in ("first", "second", "third") for record in (start, finish)]
        for command in (*records, create(new_run()), claim()):
            before, commits = await looking.fetchrow(_WRITTEN)
            await do(store, command)
            assert await looking.fetchval(_ALL_FLUSHED, before), "a reported commit can be lost"
            assert (await looking.fetchrow(_WRITTEN))[1] == commits + 1
    assert stored == [True] * 6
    await store.close()


_WRITTEN = "SELECT pg_current_wal_insert_lsn(), sum(batch) FROM effectlog.writers"
_ALL_FLUSHED = """
SELECT pg_current_wal_flush_lsn() > $1 AND pg_current_wal_flush_lsn() = pg_current_wal_insert_lsn()
"""
