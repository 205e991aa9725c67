"""A purge's batches stay large on a slow network, stall no worker, and search only what they delete."""

from __future__ import annotations

import asyncio
import itertools
from types import SimpleNamespace

import pytest

from effectlog import EffectLog, durable_task
from effectlog._core.worker import maintenance


@durable_task(name="purged in batches")
async def nothing() -> None: ...


def _connect(url):
    return pytest.importorskip("psycopg").connect(url, autocommit=True)


def _fill(connection, count):
    """Add runs that ended at the times 1 to ``count``. A third have failed."""
    connection.execute(
        "INSERT INTO effectlog.runs (id, task, state, due_at, created_at, finished_at, attempt, args) "
        "SELECT 'old-' || n, 'old', CASE mod(n, 3) WHEN 0 THEN 'failed' ELSE 'succeeded' END, "
        "n, n, n, 1, '[]' FROM generate_series(1, %s::int) AS n",
        (count,),
    )


async def _batches(log, monkeypatch, seconds):
    """Purge as if each batch took ``seconds``, and return the batches' sizes."""
    monkeypatch.setattr(maintenance, "time", SimpleNamespace(monotonic=itertools.count(0, seconds).__next__))
    monkeypatch.setattr(maintenance, "_REST", 0)
    return [count async for count in maintenance.purge(log._runtime, 0.0, maintenance.ENDED, None)]


async def test_a_slow_network_leaves_a_batch_at_least_100_runs(postgres_database, monkeypatch):
    async with EffectLog(postgres_database) as log:
        for seconds, sizes in (0.25, [100, 200, 50]), (5.0, [100, 100, 100, 50]):
            with _connect(postgres_database) as connection:
                _fill(connection, 350)
            assert await _batches(log, monkeypatch, seconds) == sizes


@pytest.mark.parametrize(("seconds", "sizes"), [(1.0, [20, 20, 10]), (0.0, [20, 30])])
async def test_a_batch_on_sqlite_grows_only_after_a_quick_one(tmp_path, monkeypatch, seconds, sizes):
    async with EffectLog(tmp_path / "runs.db") as log:
        await asyncio.gather(*(log.run(nothing) for _ in range(50)))
        assert await _batches(log, monkeypatch, seconds) == sizes


async def test_a_worker_on_postgresql_does_not_wait_for_a_batch(postgres_database, monkeypatch):
    from effectlog.store.postgres.batch import Batch

    begun, go_on, search = asyncio.Event(), asyncio.Event(), Batch.purgeable
    loop = asyncio.get_running_loop()

    async def held(*args, **conditions):
        rows = await search(*args, **conditions)
        loop.call_soon_threadsafe(begun.set)
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(go_on.wait(), loop))
        return rows

    monkeypatch.setattr(Batch, "purgeable", held)
    async with EffectLog(postgres_database) as log, log.worker(tasks=[nothing]):
        with _connect(postgres_database) as connection:
            _fill(connection, 3)
        purging = asyncio.create_task(log.purge(3600))
        try:
            async with asyncio.timeout(20):
                await begun.wait()
                await (await log.enqueue(nothing)).result()
        finally:
            go_on.set()
        assert await purging == 3


async def test_the_search_does_not_read_the_runs_that_stay(postgres_database):
    from effectlog.store.postgres.schema import statements_for

    async with EffectLog(postgres_database):
        pass
    with _connect(postgres_database) as connection:
        _fill(connection, 10_000)
        connection.execute("ANALYZE effectlog.runs")
        connection.execute("PREPARE search AS " + statements_for("effectlog")["purgeable"])
        explain = (
            "EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) EXECUTE search(600, '{succeeded,failed}', 500, NULL)"
        )
        plan = connection.execute(explain).fetchone()[0][0]["Plan"]

    def scanned(node):
        whole = [node["Relation Name"]] if node["Node Type"] == "Seq Scan" else []
        return whole + [name for child in node.get("Plans", ()) for name in scanned(child)]

    assert plan["Actual Rows"] == 500
    assert "runs" not in scanned(plan)
    assert plan["Shared Hit Blocks"] + plan["Shared Read Blocks"] <= 5 * 500  # A batch searches twice.
