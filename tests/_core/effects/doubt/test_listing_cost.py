"""Danger: after an outage ``effectlog doubts`` reads a million effects to find three hundred doubts."""

from __future__ import annotations

import asyncio
import re
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pytest

from effectlog.store.postgres.schema import statements_for
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.rows import FIRST_PLACE
from effectlog.store.sql.statements import statements
from effectlog.store.sqlite.store import SqliteStore

MANY = [20_000, pytest.param(1_000_000, marks=[pytest.mark.long, pytest.mark.timed])]
DOUBTS = 300
LONGEST = 0.2
"""Seconds for a page of them."""
FILL = """
INSERT INTO {effects} (run_id, effect_key, name, operation_id, fingerprints, policy, state, version, generation,
                       requests, open_requests, executing, attempt, started_at, finished_at, result)
SELECT 'run-' || n, 'pay', 'pay', {id}, '{{}}', 'hold', CASE WHEN n > {doubts} THEN 'completed' ELSE 'started' END,
       1, 0, 1, CASE WHEN n > {doubts} THEN 0 ELSE 1 END, {executing}, 1, n, CASE WHEN n > {doubts} THEN n END,
       CASE WHEN n > {doubts} THEN {result} END
FROM {numbers};
INSERT INTO {runs} (id, task, state, due_at, created_at, attempt, attempt_outcome, args)
SELECT 'run-' || n, 'task', 'held', 1e10, n, 1, 'held', {result} FROM {numbers} WHERE n <= {doubts};
"""


def check(store: Any, many: int) -> None:
    """They are found; and, where the machine is quiet, fast."""

    async def look() -> float:
        await store.open()
        began = time.perf_counter()
        found = await store.unsettled(500)
        took = time.perf_counter() - began
        await store.close()
        assert len(found) == DOUBTS
        return took

    took = asyncio.run(look())
    assert took < LONGEST or many < 1_000_000


def opened(store: Any) -> None:
    async def make() -> None:
        await store.open()
        await store.close()

    asyncio.run(make())


@pytest.mark.parametrize("many", MANY)
def test_listing_doubts_uses_an_index_on_sqlite(tmp_path: Path, many: int) -> None:
    path = tmp_path / "runs.db"
    opened(SqliteStore(path))
    numbers = (
        f"(WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < {many}) SELECT n FROM s)"
    )
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(
            FILL.format(
                effects="effectlog_effects",
                runs="effectlog_runs",
                id="printf('%036d', n)",
                executing="'[]'",
                result="x'31'",
                numbers=numbers,
                doubts=DOUBTS,
            )
        )
        place = dict(zip(("since", "run_id", "effect_key"), FIRST_PLACE, strict=True))
        rows = connection.execute(
            f"EXPLAIN QUERY PLAN {statements('sqlite')['find_unsettled']}",
            place | {"operation_id": None, "limit": 100},
        )
        plan = [row[3] for row in rows]
    assert plan[0].startswith("SEARCH effectlog_effects USING INDEX effectlog_effects_unsettled"), plan
    check(SqliteStore(path), many)


@pytest.mark.parametrize("many", MANY)
def test_listing_doubts_uses_an_index_on_postgresql(
    postgres_url: str, postgres_schema: str, many: int
) -> None:
    opened(PostgresStore(postgres_url, schema=postgres_schema))
    with psycopg.connect(postgres_url, autocommit=True) as connection:
        fill = FILL.format(
            effects=f"{postgres_schema}.effects",
            runs=f"{postgres_schema}.runs",
            id="lpad(n::text, 36, '0')",
            executing="'[]'",
            result="'1'::bytea",
            numbers=f"generate_series(1, {many}) AS n",
            doubts=DOUBTS,
        )
        connection.execute(fill.encode())
        connection.execute(f"ANALYZE {postgres_schema}.effects".encode())
        statement = statements_for(postgres_schema)["find_unsettled"]
        # EXPLAIN (GENERIC_PLAN) came only with PostgreSQL 16.
        connection.execute("SET plan_cache_mode = force_generic_plan")
        connection.execute(f"PREPARE listing AS {statement}".encode())
        nulls = ", ".join("NULL" for _ in set(re.findall(r"\$\d+", statement)))
        plan = "\n".join(row[0] for row in connection.execute(f"EXPLAIN EXECUTE listing({nulls})".encode()))
    assert "effects_unsettled" in plan, plan
    assert "Seq Scan" not in plan, plan
    check(PostgresStore(postgres_url, schema=postgres_schema), many)
