"""The recipes of the page on PostgreSQL, on real stores."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

import psycopg
import pytest
from support.manual import read_page
from support.postgres_server import copied_database
from support.reader import surprises
from support.snippets import code_blocks, run_snippet

from effectlog import EffectLog

PAGE = read_page("operations/postgresql.md")
SHOP = """
import asyncio, hashlib, os
from contextlib import AsyncExitStack
from effectlog import EffectLog, durable_task, effect

SHARDS = [EffectLog(url) for url in os.environ["SHARD_URLS"].split()]

def log_for(key: str) -> EffectLog:
    digest = hashlib.sha256(key.partition(":")[0].encode()).digest()
    return SHARDS[int.from_bytes(digest) % len(SHARDS)]

@effect(key="say")
async def say(line: str) -> None:
    print(line)

@durable_task(name="greet")
async def greet() -> None:
    await say("greeted")

@durable_task(name="ship")
async def ship(key: str) -> None:
    await greet.once("everyone")
    await say(key)

async def main() -> None:
    async with AsyncExitStack() as stack:
        for log in SHARDS:
            await stack.enter_async_context(log)
            await stack.enter_async_context(log.worker())
        for key in os.environ["KEYS"].split():
            run = await log_for(key).enqueue(ship.with_options(idempotency_key=key), key)
            await run.result(timeout=30)
            assert (await log_for(key).find_run(ship, key)).id == run.id

asyncio.run(main())
"""
KEYS = [f"tenant-{tenant}:order:{order}" for tenant in range(6) for order in range(2)]


@pytest.mark.slow
def test_a_reader_with_an_empty_database_sees_what_the_page_shows(postgres_url: str, tmp_path: Path) -> None:
    before, after = PAGE.split("postgresql://shop@db.example/shop")
    with copied_database(postgres_url) as url:
        assert list(surprises(before + shlex.quote(url) + after, tmp_path)) == []


@pytest.mark.slow
def test_a_key_runs_once_across_processes_until_the_shards_change(
    postgres_url: str, postgres_tables: str, postgres_database: str, tmp_path: Path
) -> None:
    def effects(*urls: str, seed: str) -> list[str]:
        variables = {"SHARD_URLS": " ".join(urls), "KEYS": " ".join(KEYS), "PYTHONHASHSEED": seed}
        done = run_snippet(SHOP, tmp_path, os.environ | variables)
        assert done.returncode == 0, done.stderr
        return sorted(done.stdout.split())

    with copied_database(postgres_url, postgres_tables) as second:
        assert effects(postgres_database, second, seed="1") == ["greeted", "greeted", *KEYS]
        assert effects(postgres_database, second, seed="2") == []
        with psycopg.connect(second) as connection:
            query = "SELECT idempotency_key FROM effectlog.runs WHERE task = 'ship' ORDER BY 1"
            moved = [key for (key,) in connection.execute(query)]
    assert len(moved) == 2 * len({key.partition(":")[0] for key in moved}), "a tenant was split"
    assert effects(postgres_database, seed="1") == moved


def test_a_store_opens_with_the_settings_for_vacuum(postgres_database: str) -> None:
    (settings,) = code_blocks(PAGE.partition("## Vacuum")[2], "sql")
    with psycopg.connect(postgres_database) as connection:
        connection.execute(settings)
    with EffectLog(postgres_database):
        pass
