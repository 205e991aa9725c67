"""Danger: a purge hides a customer's hashes from an erase, or the erase lets a late repeat pay again."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from unittest import mock

import pytest
from support.allowed_warnings import allows
from support.on_each_store import log, reached, store
from support.postgres_commands import psql

from effectlog import EffectLog, EffectLogWarning, Retry, RunPurged, current_log, durable_task, effect
from effectlog._core.runs.erase import erase, plan_erasure
from effectlog.store.sql.reads import SqlReads
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

__all__ = ["log", "store"]

DAY = 86_400
paid: list[str] = []


@pytest.fixture(autouse=True)
def _nothing_paid():
    paid.clear()


@effect(key="pay", in_doubt="hold")
async def pay(name: str) -> None:
    paid.append(name)


@durable_task(key="{name}", retry=Retry(max_attempts=1))
async def order(name: str) -> str:
    """``a/b/c`` starts ``b/c``, which starts ``c``. An order that begins with ``!`` fails in the end."""
    await pay(name)
    if rest := name.partition("/")[2]:
        with suppress(RunPurged):
            await (await current_log().enqueue(order, rest)).result()
    if name.startswith("!"):
        raise ValueError(name)
    return name


@durable_task(on="erase_kept.placed")
async def book(name: str) -> None:
    await pay(name)


@durable_task(on="erase_kept.placed")
async def thank(name: str) -> None:
    await pay(name)


async def placed(log, name, customer="ann"):
    """Execute an order, and return the ids of all stored runs by their keys."""
    async with log.worker():
        await reached(
            await log.enqueue(order.with_options(correlation_id=customer), name), "succeeded", "failed"
        )
    return {run.idempotency_key: run.id for run in await log.list_runs()}


async def key_rows(store):
    if store.startswith("postgres"):
        async with psql(store) as connection:
            return [dict(row) for row in await connection.fetch("SELECT * FROM effectlog.idempotency_keys")]
    with closing(sqlite3.connect(store)) as connection:
        connection.row_factory = sqlite3.Row
        return [dict(row) for row in connection.execute("SELECT * FROM effectlog_idempotency_keys")]


async def with_hashes(store):
    rows = await key_rows(store)
    return {row["idempotency_key"] for row in rows if row["fingerprints"] != "{}" or row["correlation_hash"]}


async def is_free(log, name):
    return (await log.enqueue(order, name)).created


@pytest.mark.parametrize("by", ["id", "correlation id"])
async def test_purged_runs_and_their_descendants_lose_their_hashes_and_keep_their_keys(log, store, by):
    ids = await placed(log, "a/b/c", "ann@example.com")
    await placed(log, "other", "bob")
    await log.purge(0)
    times = {row["idempotency_key"]: row["kept_until"] for row in await key_rows(store)}
    assert "ann@" not in str(await key_rows(store))
    done = await (log.erase([ids["a/b/c"]]) if by == "id" else log.erase(correlation_id="ann@example.com"))
    assert (set(done.erased), done.missing, await with_hashes(store)) == (set(ids.values()), (), {"other"})
    assert {row["idempotency_key"]: row["kept_until"] for row in await key_rows(store)} == times
    for name in ids:
        with pytest.raises(RunPurged):
            await order(name)
    assert paid == ["a/b/c", "b/c", "c", "other"]


async def test_a_stored_run_takes_the_hashes_of_its_purged_children_along(log, store):
    ids = await placed(log, "!a/b/c")
    assert await log.purge(0, "succeeded") == 2
    assert set((await log.erase([ids["!a/b/c"]])).erased) == set(ids.values())
    assert not await with_hashes(store)


async def test_the_stored_child_of_a_purged_run_is_reported_and_goes_by_its_id(log, store):
    ids = await placed(log, "!a/b")
    await log.purge(0, "failed")
    with pytest.warns(EffectLogWarning, match="its parent is purged"):
        done = await log.erase([ids["!a/b"]])
    assert (await log.erase(done.left)).erased == (ids["b"],)
    assert not await with_hashes(store)


async def test_a_run_that_is_purged_during_the_erase_loses_its_hashes_too(log, store):
    ids = await placed(log, "a")
    plan = await plan_erasure(log.run_service, [], "ann")
    await log.purge(0)
    assert (await erase(log.run_service, plan)).erased == (ids["a"],)
    assert not await with_hashes(store)


async def test_an_erase_spares_a_key_that_a_new_run_has_taken_since_the_plan(log, store):
    ids = await placed(log, "a")
    await log.purge(0)
    plan = await plan_erasure(log.run_service, [ids["a"]], keep_keys=0)
    await log.erase([ids["a"]], keep_keys=0)
    await order("a")
    await erase(log.run_service, plan)
    assert (await order("a"), paid) == ("a", ["a", "a"])


@pytest.mark.parametrize("by", ["id", "correlation id", "id, after an erase"])
async def test_keep_keys_frees_a_kept_key(log, store, by):
    run_id = (await placed(log, "a"))["a"]
    await (log.erase([run_id]) if by == "id, after an erase" else log.purge(0))
    chosen = {"correlation_id": "ann"} if by == "correlation id" else {"run_ids": [run_id]}
    assert (await log.erase(**chosen, keep_keys=0)).erased == (run_id,)
    assert not await key_rows(store)


@pytest.mark.parametrize(("keep_keys", "days"), [(10 * DAY, 10), (1000 * DAY, 300)])
async def test_keep_keys_counts_from_the_erase_and_only_shortens_a_kept_key(tmp_path, keep_keys, days):
    clock = MovableClock()
    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=clock)) as log:
        await placed(log, "a")
        await log.purge(0)
        clock.advance(100 * DAY)
        await log.erase(correlation_id="ann", keep_keys=keep_keys)
        for passed, expected in (days - 1, False), (2, True):
            clock.advance(passed * DAY)
            await log.purge(0)
            assert await is_free(log, "a") is expected


async def test_the_key_of_a_purged_child_is_freed_only_by_its_own_id(log, store):
    ids = await placed(log, "a/shared")
    await log.purge(0)
    with pytest.warns(EffectLogWarning, match="other callers may share it"):
        done = await log.erase(correlation_id="ann", keep_keys=0)
    assert (done.erased, list(done.left), await with_hashes(store)) == (
        (ids["a/shared"],),
        [ids["shared"]],
        set(),
    )
    await placed(log, "b/shared", "bob")
    assert paid.count("shared") == 1
    await log.erase(done.left, keep_keys=0)
    assert await is_free(log, "shared")


@allows("purge")
async def test_the_key_of_a_purged_child_stays_while_its_parent_can_be_retried(log):
    ids = await placed(log, "!a/b")
    await log.purge(0, "succeeded")
    assert "erase that run first" in (await log.erase([ids["b"]], keep_keys=0)).skipped[ids["b"]]
    await log.retry_runs(state="failed")
    await placed(log, "!a/b")
    assert paid == ["!a/b", "b"]
    await log.erase([ids["!a/b"]])
    assert (await log.erase([ids["b"]], keep_keys=0)).erased == (ids["b"],)
    assert await is_free(log, "b")


async def test_the_key_of_an_event_is_freed_only_with_all_its_purged_runs(log, store):
    async with log.worker():
        runs = await log.emit("erase_kept.placed", "a", idempotency_key="e")
        ids = [(await reached(run, "succeeded")).id for run in runs]
    await log.purge(0)
    with pytest.warns(EffectLogWarning, match="give all their ids"):
        done = await log.erase(ids[:1], keep_keys=0)
    assert await log.emit("erase_kept.placed", "a", idempotency_key="e") == runs
    assert set((await log.erase(done.skipped, keep_keys=0)).erased) == set(ids)
    assert not await key_rows(store)


async def test_a_correlation_id_with_a_stray_blank_is_accepted_if_a_kept_key_has_it():
    async with EffectLog(":memory:") as log:
        ids = await placed(log, "a", "ann ")
        await log.purge(0)
        assert (await log.erase(correlation_id="ann ")).erased == (ids["a"],)


async def test_a_store_that_cannot_search_its_kept_keys_reports_a_purged_run_as_missing(monkeypatch):
    monkeypatch.delattr(SqlReads, "find_kept_keys")
    async with EffectLog(":memory:") as log:
        ids = await placed(log, "!a/b")
        await log.purge(0, "succeeded")
        with pytest.warns(EffectLogWarning, match="whole id"):
            done = await log.erase(ids.values())
        assert (done.erased, done.missing) == ((ids["!a/b"],), (ids["b"],))


async def test_an_erase_of_stored_runs_scans_no_kept_keys():
    async with EffectLog(":memory:") as log:
        ids = await placed(log, "a/b")
        real = SqlReads.find_kept_keys
        with mock.patch.object(SqlReads, "find_kept_keys", autospec=True, side_effect=real) as search:
            await log.erase(ids.values())
        assert [call.args[1] for call in search.call_args_list] == ["parent"]
