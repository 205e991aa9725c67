"""Danger: a list of few runs takes as long as the store has runs, because its filter is met by reading all
of them."""

from __future__ import annotations

import itertools
import json
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import asyncpg
import pytest

from effectlog._base.model import RunState
from effectlog.store.postgres.schema import statements_for
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.protocol import RunFilter
from effectlog.store.sql.statements import find_runs, statements
from effectlog.store.sqlite.store import SqliteStore

RUNS = 20_000
"""All of one task, succeeded, and none of them is what the filters below look for."""
FEW = 40
FILL = """
INSERT INTO {runs} (id, task, state, due_at, created_at, finished_at, attempt, error_type, idempotency_key,
                    correlation_id, parent_id, args)
SELECT 'run-' || n, 'common', 'succeeded', n, n, n, 1, 'shop.Common', 'key-' || n, 'order-' || (n / 4), 'run-' || (n / 3),
       {args} FROM {numbers}
"""
WANTED: dict[str, Any] = {
    "state": RunState.HELD,
    "task": "rare",
    "idempotency_key": "none",
    "correlation_id": "none",
    "parent_id": "none",
    "error": "Rare",
    "since": RUNS + 1.0,
    "until": -1.0,
}
COMMON = {
    "state": RunState.SUCCEEDED,
    "task": "common",
    "error": "shop.Common",
    "since": 0.0,
    "until": RUNS * 2.0,
}
"""What all of them meet."""
COMBINATIONS = {
    "+".join(names): {name: WANTED[name] for name in names}
    for size in (1, 2)
    for names in itertools.combinations(WANTED, size)
}
AMONG_ALL = {
    f"{name} among all {other}": {other: COMMON[other], name: WANTED[name]}
    for name, other in itertools.product(WANTED, COMMON)
    if name != other and (name, other) not in [("task", "error"), ("state", "error")]
}
"""One filter that no run meets, and one that all of them do: it must be the first that is answered by an
index.

But that an error goes before task and state, of which it is one among few as a rule."""
PAGES = {
    "the first page": {},
    "the second page": {"before": f"run-{RUNS // 2}"},
    "the second page of a state": {"before": f"run-{RUNS // 2}", "state": RunState.SUCCEEDED},
    "a page of long ago": {"until": 50.0, "state": RunState.SUCCEEDED, "task": "common"},
}
QUERIES = {name: RunFilter(limit=10, **given) for name, given in (COMBINATIONS | AMONG_ALL | PAGES).items()}


# --- SQLite --------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def database_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    import asyncio

    path = tmp_path_factory.mktemp("filters") / "runs.db"

    async def make() -> None:
        store = SqliteStore(path)
        await store.open()
        await store.close()

    asyncio.run(make())
    numbers = (
        f"(WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < {RUNS}) SELECT n FROM s)"
    )
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(FILL.format(runs="effectlog_runs", args="x'5b5d'", numbers=numbers))
        connection.commit()
    return path


@pytest.mark.parametrize("name", QUERIES)
def test_on_sqlite_an_index_answers_it(database_file: Path, name: str) -> None:
    query = QUERIES[name]
    sql = statements("sqlite")
    operations = 0

    def count() -> int:
        nonlocal operations
        operations += 100
        return 0

    with closing(sqlite3.connect(database_file)) as connection:
        before = None
        if query.before is not None:
            place = sql["place_in_list"], {"run_id": query.before}
            assert plan_of(connection, *place)[0].startswith("SEARCH")
            before = connection.execute(*place).fetchone()
        statement, values = find_runs(sql, query, before, lambda _: "?")
        plan = plan_of(connection, statement, values)
        connection.set_progress_handler(count, 100)
        found = connection.execute(statement, values).fetchall()
    assert "TEMP B-TREE" not in " ".join(plan)
    (access,) = plan
    assert access.startswith("SEARCH effectlog_runs USING INDEX") or name == "the first page", plan
    assert operations < 2_000, f"it went through {operations} operations for {len(found)} runs"
    assert len(found) == (10 if name in PAGES else 0)


def plan_of(connection: sqlite3.Connection, statement: str, values: Any) -> list[str]:
    return [row[3] for row in connection.execute(f"EXPLAIN QUERY PLAN {statement}", values)]


# --- PostgreSQL ----------------------------------------------------------------------------------------


@pytest.fixture
async def filled(postgres_url: str, postgres_schema: str) -> AsyncIterator[asyncpg.Connection]:
    store = PostgresStore(postgres_url, schema=postgres_schema)
    await store.open()
    await store.close()
    connection = await asyncpg.connect(postgres_url)
    numbers = f"generate_series(1, {RUNS}) AS n"
    await connection.execute(FILL.format(runs=f"{postgres_schema}.runs", args="'[]'", numbers=numbers))
    await connection.execute(f"ANALYZE {postgres_schema}.runs")
    await connection.execute(statements_for(postgres_schema)["begin_read"])  # As the store's own reads do.
    yield connection
    await connection.close()


async def test_on_postgresql_an_index_answers_each(filled: asyncpg.Connection, postgres_schema: str) -> None:
    sql = statements_for(postgres_schema)
    wrong = {}
    for name, query in QUERIES.items():
        before = None
        if query.before is not None:
            before = await filled.fetchrow(sql["place_in_list"], query.before)
        statement, values = find_runs(sql, query, before, lambda number: f"${number}")
        explained = await filled.fetchval(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}", *values)
        plan = json.loads(explained)[0]["Plan"]
        kinds = {node["Node Type"] for node in nodes(plan)}
        pages = plan["Shared Hit Blocks"] + plan["Shared Read Blocks"]
        if kinds & {"Sort", "Incremental Sort", "Seq Scan"} or pages > FEW:
            wrong[name] = f"{pages} pages: {sorted(kinds)}"
        assert plan["Actual Rows"] == (10 if name in PAGES else 0), name
    assert wrong == {}


def nodes(plan: dict[str, Any]) -> list[dict[str, Any]]:
    return [plan, *itertools.chain(*(nodes(part) for part in plan.get("Plans", ())))]


def test_a_message_is_looked_for_among_errors_alone(database_file: Path) -> None:
    query = RunFilter(message="declined", limit=10)
    statement, values = find_runs(statements("sqlite"), query, None, lambda _: "?")
    with closing(sqlite3.connect(database_file)) as connection:
        plan = plan_of(connection, statement, values)
    assert plan == ["SCAN effectlog_runs USING INDEX effectlog_runs_by_message"]


async def test_a_tasks_first_call_reads_only_some_of_its_keys(
    database_file: Path, filled: asyncpg.Connection, postgres_schema: str
) -> None:
    keys = (
        "INSERT INTO {0}idempotency_keys (scope, idempotency_key, fingerprints, run_ids) "
        "SELECT 'task:common', idempotency_key, '{{}}', '[]' FROM {0}runs"
    )
    given = {"task": "common", "called": "rare", "scope": "task:common"}
    with closing(sqlite3.connect(database_file)) as connection:  # It never commits.
        connection.execute(keys.format("effectlog_"))
        connection.set_progress_handler(lambda: 1, 5_000)  # It interrupts a longer statement.
        sampled = {row[1] for row in connection.execute(statements("sqlite")["sample_keys"], given)}
    assert sampled > {f"key-{n}" for n in (1, 10, 100, 9_999, RUNS - 9, RUNS)}
    await filled.execute("ROLLBACK")  # A single statement gets none of a snapshot's settings.
    await filled.execute(keys.format(f"{postgres_schema}."))
    statement = statements_for(postgres_schema)["sample_keys"]
    assert {row[1] for row in await filled.fetch(statement, *given.values())} == sampled
    await filled.execute(f"ANALYZE {postgres_schema}.idempotency_keys")
    explained = await filled.fetchval(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}", *given.values())
    plan = json.loads(explained)[0]["Plan"]
    assert plan["Shared Hit Blocks"] + plan["Shared Read Blocks"] < 10 * len(sampled) + FEW


async def test_doctor_reads_only_a_tasks_latest_runs(
    database_file: Path, filled: asyncpg.Connection, postgres_schema: str
) -> None:
    with closing(sqlite3.connect(database_file)) as connection:
        connection.set_progress_handler(lambda: 1, 2_000)  # It interrupts a longer statement.
        rows = connection.execute(statements("sqlite")["latest_keys"], ("common", "rare")).fetchall()
    assert [key for key, _ in rows] == [f"key-{RUNS - n}" for n in range(20)]
    await filled.execute("ROLLBACK")  # A single statement gets none of a snapshot's settings.
    statement = statements_for(postgres_schema)["latest_keys"]
    assert list(map(tuple, await filled.fetch(statement, "common", "rare"))) == rows
    explained = await filled.fetchval(
        f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}", "common", "rare"
    )
    plan = json.loads(explained)[0]["Plan"]
    assert plan["Shared Hit Blocks"] + plan["Shared Read Blocks"] < FEW
