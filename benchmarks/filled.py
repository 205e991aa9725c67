"""Stores that hold as many runs as one wants, of all states, made by the database itself."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from tempfile import TemporaryDirectory
from uuid import uuid4

import asyncpg

from effectlog import EffectLog
from tests.support.postgres_server import database_url

# A tenth has not succeeded: it failed of ten causes, is held, or is due. Both dialects read these texts.
STATE = """
CASE WHEN n % 10 > 0 THEN 'succeeded' WHEN n % 40 = 0 THEN 'failed' WHEN n % 1000 = 10 THEN 'held'
ELSE 'pending' END"""
COLUMNS = "id, task, state, due_at, created_at, finished_at, attempt, error_type, error_message, args"
RUNS = f"""
INSERT INTO {{schema}}runs ({COLUMNS})
SELECT 'run-' || n, 'task' || (n % 7), {STATE}, n, {{now}} - n, CASE WHEN n % 10 > 0 OR n % 40 = 0 THEN {{now}} - n END,
       1, CASE WHEN n % 40 = 0 THEN 'shop.GatewayError' END,
       CASE WHEN n % 40 = 0 THEN 'order ' || n || ': answered ' || (n % 10) END, {{empty}}
FROM {{numbers}}"""
NUMBERS = {
    "sqlite": "(WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < {runs}) SELECT n FROM s)",
    "postgresql": "generate_series(1, {runs}) AS n",
}
EFFECTS = """
INSERT INTO {schema}effects (run_id, effect_key, name, operation_id, fingerprints, policy, state, version, generation,
                             requests, open_requests, executing, attempt, started_at)
SELECT id, 'charge:' || id, 'charge', {uuid}, '{{}}', 'hold', 'started', 1, 0, 1, 1, '[]', 1, created_at
FROM {schema}runs WHERE state = 'held'"""


def statements(dialect: str, schema: str, runs: int) -> list[str]:
    """What fills a store."""
    numbers = NUMBERS[dialect].format(runs=runs)
    uuid = "gen_random_uuid()::text" if dialect == "postgresql" else "substr(hex(randomblob(18)), 1, 36)"
    empty = "'[]'" if dialect == "postgresql" else "x'5b5d'"
    now = time.time()
    return [
        RUNS.format(schema=schema, now=now, numbers=numbers, empty=empty),
        EFFECTS.format(schema=schema, uuid=uuid),
    ]


FIRST_ORDER = 1_000_001
ORDERS = """
INSERT INTO {schema}runs (id, task, state, attempt, due_at, created_at, finished_at, scope, idempotency_key, args)
SELECT {run_id}, 'shop.sell', 'succeeded', 1, {start} + n, {start} + n, {start} + n, 'task:shop.sell',
       'order:' || (n + {skipped}), CAST('{{"order":1}}' AS {blob})
FROM {numbers}"""
ORDER_KEYS = """
INSERT INTO {schema}idempotency_keys (scope, idempotency_key, fingerprints, run_ids)
SELECT scope, idempotency_key, '{{"": "run"}}', '["' || id || '"]' FROM {schema}runs"""


def orders(dialect: str, schema: str, runs: int) -> list[str]:
    """What fills a store with succeeded runs, one a second, with the keys order:1000001 and so on."""
    if dialect == "postgresql":
        blob, run_id = (
            "bytea",
            "('0190' || lpad(to_hex(n), 8, '0') || substr(md5(n::text), 1, 20))::uuid::text",
        )
    else:
        tail = "printf('%03x-8%03x-%012x', random() & 4095, random() & 4095, random() & 0xffffffffffff)"
        blob, run_id = "BLOB", f"printf('0190%04x-%04x-7', n >> 16, n & 65535) || {tail}"
    given = {"start": time.time() - runs, "skipped": FIRST_ORDER - 1, "run_id": run_id, "blob": blob}
    numbers = NUMBERS[dialect].format(runs=runs)
    return [ORDERS.format(schema=schema, numbers=numbers, **given), ORDER_KEYS.format(schema=schema)]


type Fill = Callable[[str, str, int], list[str]]


@asynccontextmanager
async def on_sqlite(runs: int, fill: Fill = statements) -> AsyncIterator[str]:
    """A file with that many runs."""
    with TemporaryDirectory() as folder:
        url = f"{folder}/runs.db"
        async with EffectLog(url):
            pass
        with sqlite3.connect(url) as connection:
            for statement in fill("sqlite", "effectlog_", runs):
                connection.execute(statement)
        connection.execute("ANALYZE")
        connection.close()
        yield url


@asynccontextmanager
async def on_postgres(server: str, runs: int, fill: Fill = statements) -> AsyncIterator[str]:
    """A database with that many runs, on this server."""
    name = f"effectlog_{uuid4().hex}"
    own = await asyncpg.connect(server)
    await own.execute(f"CREATE DATABASE {name}")
    url = database_url(server, name)
    async with EffectLog(url):
        pass
    connection = await asyncpg.connect(url)
    for statement in fill("postgresql", "effectlog.", runs):
        await connection.execute(statement)
    await connection.execute("VACUUM ANALYZE")
    await connection.close()
    yield url
    await own.execute(f"DROP DATABASE {name} WITH (FORCE)")
    await own.close()
