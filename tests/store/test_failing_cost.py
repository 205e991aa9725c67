"""Danger: the count of failing runs reads the attempts of a whole backlog, in every scrape."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing

import pytest
from support.new_store import new_store

from effectlog.store.sql.statements import statements

RUNS, MOST, SINCE = 20_000, 100, 50_000
MESSAGE = "m" * 1000
"""Long enough that a scan of the runs reads many pages."""
FILL_RUNS = """
INSERT INTO {0}runs (id, task, state, due_at, created_at, attempt, errors, error_type, error_message, args)
SELECT 'run-' || n, CASE WHEN n = {1} THEN 'rare' ELSE 'common' END, 'pending', n, n, 1, 1, 'OSError',
       '{4}', {2} FROM {3}
"""
FILL_ATTEMPTS = """
INSERT INTO {0}attempts (run_id, number, owner, worker, started_at, ended_at, outcome, error_type)
SELECT id, 1, 'owner', 'worker', created_at, created_at, 'error', 'OSError' FROM {0}runs
"""
FOUND = [("common", MOST, "run-1", "OSError"), ("rare", 1, f"run-{RUNS}", "OSError")]


def test_on_sqlite_it_reads_a_bounded_number_of_rows(tmp_path) -> None:
    numbers = (
        f"(WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < {RUNS}) SELECT n FROM s)"
    )
    with closing(sqlite3.connect(new_store(tmp_path))) as store:
        store.execute(FILL_RUNS.format("effectlog_", RUNS, "x'5b5d'", numbers, MESSAGE))
        store.execute(FILL_ATTEMPTS.format("effectlog_"))
        store.set_progress_handler(lambda: 1, RUNS)  # It interrupts a longer statement.
        found = store.execute(statements("sqlite")["count_failing"], {"since": SINCE, "most": MOST})
        assert found.fetchall() == FOUND


@pytest.mark.parametrize("analyzed", [False, True])
async def test_on_postgresql_it_reads_a_bounded_number_of_pages(
    postgres_database: str, analyzed: bool
) -> None:
    import asyncpg

    from effectlog.store.postgres.schema import statements_for

    store = await asyncpg.connect(postgres_database)
    try:
        await store.execute(
            FILL_RUNS.format("effectlog.", RUNS, "'[]'", f"generate_series(1, {RUNS}) AS n", MESSAGE)
        )
        await store.execute(FILL_ATTEMPTS.format("effectlog.") + "; ANALYZE" * analyzed)
        statement = statements_for("effectlog")["count_failing"]
        assert list(map(tuple, await store.fetch(statement, SINCE, MOST))) == FOUND
        explained = await store.fetchval(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}", SINCE, MOST)
    finally:
        await store.close()
    plan = json.loads(explained)[0]["Plan"]
    assert plan["Shared Hit Blocks"] + plan["Shared Read Blocks"] < 15 * MOST
