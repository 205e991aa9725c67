"""Danger: an erase leaves a customer's data, takes another's runs, or lets a payment happen again."""

from __future__ import annotations

import sqlite3
import subprocess
from contextlib import closing
from unittest import mock

import pytest
from support import markers
from support.allowed_warnings import allows
from support.on_each_store import log, store

from effectlog import (
    EffectLog,
    EffectLogWarning,
    NotApplied,
    Retry,
    RunPurged,
    current_log,
    durable_task,
    effect,
)
from effectlog._core.runs.erase import erase, plan_erasure
from effectlog.errors import StoreError, StoreTrouble
from effectlog.store.optional_reads import OptionalReads
from effectlog.store.sqlite import SqliteStore
from effectlog.store.sqlite import store as sqlite_store

pytestmark = allows("no-key", "purge")

__all__ = ["log", "store"]

sent: list[str] = []
plans: dict[str, str] = {}
"""The steps of each node, as in ``"child:b once:c fail"``."""


@effect(key="pay", in_doubt="hold")
async def pay(name: str) -> None:
    sent.append(name)
    if name == "doubt":
        raise TimeoutError


@durable_task(name="erase.node", key="{name}", retry=Retry(max_attempts=1))
async def node(name: str, data: str = "") -> str:
    await pay(name)
    for step in plans.get(name, "").split():
        how, _, other = step.partition(":")
        if how == "fail":
            raise ValueError(name)
        if how == "once":
            await node(other)
        else:
            run = await current_log().enqueue(node.with_options(delay=3600 * (how == "later")), other)
            if how == "await":
                await run.result()
    return name


async def grow(log, root="a", **steps):
    """Execute a tree, and return its ids by name."""
    sent.clear()
    plans.clear()
    plans.update(steps)
    await log.enqueue(node.with_options(correlation_id="ann"), root)
    return await settle(log)


async def settle(log):
    async with log.worker():
        while True:
            runs = await log.list_runs(values=False)
            rest = [run for run in runs if run.idempotency_key != "next"]
            if all(run.state.settled or (run.waiting and run.idempotency_key == "waits") for run in rest):
                return {run.idempotency_key: run.id for run in runs}


async def stored(log):
    return {run.idempotency_key for run in await log.list_runs()}


def in_files(path):
    """Read in another process, because closing the file here would drop SQLite's locks."""
    return markers.fields_in(subprocess.check_output(["cat", path, f"{path}-wal"]))


async def test_a_marker_stays_only_in_the_kept_keys(log, store):
    planted = await markers.plant(log)
    assert len(markers.scan(store)) > 15
    done = await log.erase([planted.root, *planted.by_once])
    assert (set(done.erased), done.skipped, done.left, done.residue) == (set(planted.run_ids), {}, {}, None)
    assert markers.scan(store) == {"idempotency_keys.idempotency_key": markers.KEYS}
    if not store.startswith("postgres"):
        assert in_files(store) == markers.KEYS
        with closing(sqlite3.connect(store)) as connection:
            kept = "SELECT fingerprints, kept_until, idempotency_key LIKE 'dead:%' FROM effectlog_idempotency_keys"
            assert set(connection.execute(kept)) == {("{}", None, 0)}


async def test_pages_freed_earlier_are_cleared_once_no_reader_holds_them(tmp_path):
    path = tmp_path / "runs.db"
    async with EffectLog(SqliteStore(path, busy_timeout=0.2)) as log:
        ids = await grow(log)
        with closing(sqlite3.connect(path, isolation_level=None)) as earlier_build:
            earlier_build.execute("PRAGMA secure_delete = OFF")
            for text in markers.marker("error") * 9000, None:
                earlier_build.execute("UPDATE effectlog_runs SET error_message = ?", (text,))
            earlier_build.executescript("BEGIN; SELECT * FROM effectlog_runs")
            with pytest.warns(EffectLogWarning, match="open transaction"):
                assert (await log.erase([ids["a"]])).residue
            assert in_files(path)
            earlier_build.commit()
            earlier_build.execute("BEGIN IMMEDIATE")
            assert "Litestream keeps one open until you stop it" in (await log.erase([ids["a"]])).residue
        again = await log.erase([ids["a"]])
        assert (again.missing, again.residue, in_files(path)) == ((ids["a"],), None, set())
        assert await node("b") == "b"


@pytest.mark.parametrize("why", ["blocks all writers", "primary key", "no such function"])
async def test_a_file_that_is_not_rebuilt_has_its_rows_overwritten(why, tmp_path, monkeypatch):
    path = tmp_path / "runs.db"
    async with EffectLog(path) as log:
        if why != "blocks all writers":
            with closing(sqlite3.connect(path)) as connection:
                connection.create_function("regexp", 2, max)  # Django's constraints use its own functions.
                rule = "" if why == "primary key" else "PRIMARY KEY CHECK (name REGEXP 'a')"
                connection.execute(f"CREATE TABLE orders (name {rule})")
        else:
            monkeypatch.setattr(sqlite_store, "_VACUUMED", 0)
        await log.run(node.with_options(correlation_id="ann"), "large", markers.marker("argument") * 9000)
        with pytest.warns(EffectLogWarning, match=why) as said:
            done = await log.erase(correlation_id="ann")
        assert (in_files(path), done.residue, said[0].filename) == (set(), None, __file__)


async def test_a_rebuild_that_fills_the_disk_still_empties_the_wal(tmp_path, monkeypatch):
    def full(*_):
        raise StoreError("the disk is full", transient=False, reason=StoreTrouble.TAKES_NO_WRITES)

    monkeypatch.setattr(SqliteStore, "_vacuum", full)
    async with EffectLog(path := tmp_path / "runs.db") as log:
        await log.run(node.with_options(correlation_id="ann"), "large", markers.marker("argument") * 9000)
        assert "disk is full" in (await log.erase(correlation_id="ann")).residue
        assert not in_files(path)


def test_blocking_calls_warn_at_the_users_line():
    with EffectLog(":memory:") as log:
        run = log.sync.enqueue(node, "a")
        run.cancel()
        with pytest.warns(EffectLogWarning, match="whole id") as missing:
            log.sync.erase([run.id[-8:]])
    assert missing[0].filename == __file__


async def test_a_child_stays_with_its_skipped_parent_in_any_order_of_ids(log):
    ids = await grow(log, a="child:b fail", b="child:c fail")
    await log.erase([ids["c"], ids["b"]], keep_keys=0)
    await log.retry_runs(state="failed")
    await settle(log)
    assert sorted(sent) == list("abc")


async def test_an_erase_reads_a_generation_at_a_time_and_no_values(log):
    ids = await grow(log, a="child:b child:c", b="child:d child:e", c="child:f child:g")
    kind = type(log.run_service.engine.store)
    with (
        mock.patch.object(kind, "outlines", autospec=True, side_effect=kind.outlines) as outlines,
        mock.patch.multiple(kind, get=None, get_many=None, find=None),
    ):
        done = await log.erase([ids["b"], ids["c"]])
    assert done.erased == tuple(ids[name] for name in "bdecfg")
    assert [len(call.args[1]) for call in outlines.call_args_list] == [2, 4, 1]


async def test_more_runs_than_one_read_takes_are_all_erased(log, monkeypatch):
    monkeypatch.setattr("effectlog._core.runs.erase._READ", 2)
    ids = await grow(log, a="child:b child:c child:d child:e child:f")
    assert set((await log.erase(correlation_id="ann")).erased) == set(ids.values())
    assert not await stored(log)


async def test_a_store_without_outlines_is_read_run_by_run_with_the_same_result(log):
    ids = await grow(log, a="child:b once:c child:doubt later:next fail")
    engine, wanted = log.run_service.engine, [*ids.values(), "unknown"]
    own = {run.id: run for run in await engine.read(engine.store.outlines(wanted))}
    assert {run.id: run for run in await engine.read(OptionalReads.outlines(engine.reads, wanted))} == own
    assert own[ids["a"]].children == [ids[name] for name in ("b", "c", "doubt", "next")]
    assert (own[ids["b"]].completed, own[ids["doubt"]].unsettled) == (["pay"], ["pay"])
    assert own[ids["a"]].marks


async def test_a_shared_run_goes_only_by_its_id_also_after_its_caller(log):
    ids = await grow(log, a="child:b once:shared", shared="child:below")
    await node("other")
    for erased in {ids["a"], ids["b"]}, set():
        with pytest.warns(EffectLogWarning, match="once made this run"):
            done = await log.erase(correlation_id="ann")
        assert (set(done.erased), list(done.left), done.skipped) == (erased, [ids["shared"]], {})
    assert await node("shared") == "shared"
    await log.erase([ids["shared"]])
    assert await stored(log) == {"other"}
    await log.purge(0)
    with pytest.raises(RunPurged):
        await node("a", "other arguments")


async def test_a_skipped_run_keeps_its_ancestors(log):
    ids = await grow(log, a="child:b child:c", b="child:doubt")
    for reason in "it is held", "'pay' is in doubt":
        with pytest.warns(EffectLogWarning, match=reason):
            done = await log.erase([ids["a"]])
        assert ids["doubt"] in done.skipped[ids["a"]]
        assert await stored(log) == {"a", "b", "doubt"}
        await log.cancel_runs(idempotency_key="doubt")
    await log.resolve(ids["doubt"], "pay", NotApplied(), by="ann")
    assert len((await log.erase([ids["a"]])).erased) == 3


async def test_runs_that_an_unfinished_run_needs_are_skipped(log):
    ids = await grow(log, "waits", waits="child:b await:doubt")
    assert "has not ended" in (await log.erase([ids["b"]])).skipped[ids["b"]]
    ids = await grow(log, a="fail")
    undo = await (await log.get_run(ids["a"])).undo(by="ann")
    assert f"run {undo.id} has not ended" in (await log.erase([ids["a"]])).skipped[ids["a"]]


@pytest.mark.parametrize("by_id", [True, False])
async def test_the_next_round_is_no_descendant(log, by_id):
    ids = await grow(log, a="later:next")
    done = await (log.erase([ids["a"]]) if by_id else log.erase(correlation_id="ann"))
    assert (done.erased, list(done.left if by_id else done.skipped)) == ((ids["a"],), [ids["next"]])


async def test_a_retried_caller_does_not_repeat_its_erased_runs(log):
    ids = await grow(log, a="child:b await:c once:d fail")
    made = [ids[name] for name in "bcd"]
    assert not (await log.erase(made, keep_keys=0)).erased
    assert len((await log.erase(made)).erased) == 3
    plans["a"] = "child:b await:c once:d"
    await log.retry_runs(state="failed")
    assert await node("a") == "a"
    assert (sorted(sent), await stored(log)) == (list("abcd"), {"a"})


async def test_the_child_of_a_failed_request_goes_only_with_it(log):
    ids = await grow(log, request := "effectlog:http:1", **{request: "child:b fail"})
    assert "could start again" in (await log.erase([ids["b"]])).skipped[ids["b"]]
    assert len((await log.erase([ids[request]])).erased) == 2


async def test_a_child_that_appears_after_the_plan_is_neither_erased_nor_orphaned(log):
    ids = await grow(log, a="child:b", b="fail")
    plan = await plan_erasure(log.run_service, [ids["a"]])
    plans["b"] = "child:c"
    await log.retry_runs(state="failed")
    await settle(log)
    assert not (await erase(log.run_service, plan)).erased
    assert await stored(log) == set("abc")
