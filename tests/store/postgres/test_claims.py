"""Concurrent claimers must not take one run twice, nor more runs of a task than its limit allows."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import psycopg
import pytest
from support.postgres_commands import create, do, new_run

from effectlog._base.model import AttemptOutcome, RunState
from effectlog.store import commands as c
from effectlog.store.postgres.schema import statements_for
from effectlog.store.protocol import RunFilter

if TYPE_CHECKING:
    from effectlog.store.postgres.store import PostgresStore

    OpenStore = Callable[..., Awaitable[PostgresStore]]

    from effectlog.store.postgres.store import PostgresStore


async def _claim(store: PostgresStore, owner: str, limit: int, *tasks: c.TaskLimit) -> list[c.Fence]:
    outcome = await do(store, c.Claim(owner, owner, 60.0, tasks, limit))
    return [c.Fence(stored.row.id, stored.row.attempt) for stored in outcome.runs]


async def test_no_run_is_claimed_twice(open_store: OpenStore) -> None:
    stores = [await open_store() for _ in range(4)]
    await stores[0].apply([create(new_run("a"), new_run("b")) for _ in range(100)])

    async def claim_all(store: PostgresStore, owner: str) -> list[c.Fence]:
        got: list[c.Fence] = []
        idle = 0
        while idle < 3:
            more = await _claim(store, owner, 7, c.TaskLimit(("a",)), c.TaskLimit(("b",)))
            got += more
            idle = 0 if more else idle + 1
        return got

    claimed = await asyncio.gather(*(claim_all(store, f"o{n}") for n, store in enumerate(stores)))
    everything = [fence.run_id for fences in claimed for fence in fences]
    assert len(everything) == len(set(everything)) == 200
    assert all(fence.attempt == 1 for fences in claimed for fence in fences)


async def test_a_limit_holds_among_claimers_that_race(open_store: OpenStore) -> None:
    """Two of them know the task under one name only; the limit is of the task all the same."""
    stores = [await open_store() for _ in range(4)]
    await stores[0].apply([create(new_run("new")) for _ in range(30)] + [create(new_run("old"))])
    limits = [c.TaskLimit(("new", "old"), concurrency=3), c.TaskLimit(("new",), concurrency=3)] * 2
    running: set[str] = set()
    most = ended = 0

    async def work(store: PostgresStore, owner: str, limit: c.TaskLimit) -> None:
        nonlocal most, ended
        while ended < 31:
            for fence in await _claim(store, owner, 5, limit):
                running.add(fence.run_id)
                most = max(most, len(running))
                await asyncio.sleep(0)
                running.discard(fence.run_id)
                end = c.EndAttempt(fence, AttemptOutcome.SUCCEEDED, RunState.SUCCEEDED, result=b"1")
                assert isinstance(await do(store, end), c.RunMoved)
                ended += 1

    works = [work(store, f"o{n}", limit) for n, (store, limit) in enumerate(zip(stores, limits, strict=True))]
    await asyncio.wait_for(asyncio.gather(*works), 30)
    assert 0 < most <= 3


async def test_one_run_a_concurrency_key_among_claimers_that_race(open_store: OpenStore) -> None:
    stores = [await open_store() for _ in range(4)]
    runs = [new_run("keyed", concurrency_key=f"k{n % 3}") for n in range(30)]
    await stores[0].apply([create(run) for run in runs])
    limit = c.TaskLimit(("keyed",), keyed=True)
    for _ in range(10):
        claims = (_claim(store, f"o{n}", 5, limit) for n, store in enumerate(stores))
        fences = [fence for got in await asyncio.gather(*claims) for fence in got]
        keys = [next(run.concurrency_key for run in runs if run.id == fence.run_id) for fence in fences]
        assert sorted(keys) == ["k0", "k1", "k2"]  # type: ignore[type-var]  # every run here has a key
        ends = [
            c.EndAttempt(fence, AttemptOutcome.SUCCEEDED, RunState.SUCCEEDED, result=b"1") for fence in fences
        ]
        await stores[0].apply(ends)


# What workers ask all the time must be answered by an index, however many runs have ended and wait.

ENDED, PENDING = 50_000, 5_000
FILL = """
INSERT INTO {schema}.runs (id, task, state, due_at, created_at, finished_at, attempt, args, result)
SELECT 'ended-' || n, 'task', 'succeeded', n, n, n, 1, '[]', '1' FROM generate_series(1, {ended}) AS n;
INSERT INTO {schema}.runs (id, task, state, due_at, created_at, args)
SELECT 'pending-' || n, 'task', 'pending', n, n, '[]' FROM generate_series(1, {pending}) AS n;
"""
HOT = [
    "next_due",
    "load_owners",
    "lapsed",
    "next_lapse",
    "read_states",
    "claimable",
    "claimable_keyed",
    "walk_keys",
    "claimable_of_keys",
    "count_running",
    "busy_key",
    "lock_runs",
    "existing_runs",
    "load_runs",
    "load_payloads",
    "update_run",
    "purgeable",
    "purge_runs",
    "fail_damaged",
    "place_in_list",
]


@pytest.fixture
def filled(store: PostgresStore, postgres_url: str, postgres_schema: str) -> psycopg.Connection:
    del store  # It made the schema.
    with psycopg.connect(postgres_url, autocommit=True) as connection:
        connection.execute(FILL.format(schema=postgres_schema, ended=ENDED, pending=PENDING).encode())
        connection.execute(f"ANALYZE {postgres_schema}.runs".encode())
    return psycopg.connect(postgres_url, autocommit=True)


@pytest.mark.slow
async def test_no_statement_reads_the_whole_table(filled: psycopg.Connection, postgres_schema: str) -> None:
    with filled as connection:
        if connection.info.server_version < 160000:
            pytest.skip("before PostgreSQL 16 the plan for any arguments can't be asked for")
        reads = {}
        for name in HOT:
            statement = "EXPLAIN (GENERIC_PLAN) " + statements_for(postgres_schema)[name]
            plan = "\n".join(row[0] for row in connection.execute(statement.encode()))
            assert "runs" in plan, name
            reads[name] = "Seq Scan on runs" in plan
    assert [name for name, whole in reads.items() if whole] == []


# Keyed runs pushed in random order while workers complete them must not deadlock, nor be doubled.

CLIENTS = 4
KEYS = 1000
BATCH = 20


@pytest.mark.slow
async def test_four_clients_push_the_same_thousand_keys(
    open_store: Callable[..., Awaitable[PostgresStore]],
) -> None:
    stores = [await open_store() for _ in range(CLIENTS)]
    pushing = CLIENTS
    created = 0

    async def push(store: PostgresStore) -> None:
        nonlocal pushing, created
        keys = [f"k{n}" for n in range(KEYS)]
        random.shuffle(keys)
        for at in range(0, KEYS, BATCH):
            outcomes = await store.apply([create(new_run(), key=key) for key in keys[at : at + BATCH]])
            created += sum(outcome.created for outcome in outcomes if isinstance(outcome, c.Created))
        pushing -= 1

    async def complete(store: PostgresStore, owner: str) -> int:
        ended = 0
        while True:
            claimed = await do(store, c.Claim(owner, owner, 60.0, (c.TaskLimit(("task",)),), BATCH))
            fences = [c.Fence(stored.row.id, stored.row.attempt) for stored in claimed.runs]
            random.shuffle(fences)
            ends = [
                c.EndAttempt(fence, AttemptOutcome.SUCCEEDED, RunState.SUCCEEDED, result=b"1")
                for fence in fences
            ]
            ended += sum(isinstance(outcome, c.RunMoved) for outcome in await store.apply(ends))
            if not fences and not pushing:
                return ended
            await asyncio.sleep(0 if fences else 0.01)

    results = await asyncio.wait_for(
        asyncio.gather(
            *(push(store) for store in stores), *(complete(store, f"o{n}") for n, store in enumerate(stores))
        ),
        50,
    )
    assert created == KEYS
    assert sum(result or 0 for result in results) >= KEYS - BATCH * CLIENTS
    left = await stores[0].find(RunFilter(limit=10 * KEYS))
    assert len(left) == KEYS
    assert {stored.idempotency_key for stored in left} == {f"k{n}" for n in range(KEYS)}
