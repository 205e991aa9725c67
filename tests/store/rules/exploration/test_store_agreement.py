"""What the explorer visits in memory is what both stores do: traces are played against their real ``apply``.

This catches what the rules can't: rows that are written back wrongly, statements that match too much, and
commands of one batch that don't see each other.
"""

from __future__ import annotations

import random
import sqlite3
import time
from collections.abc import Awaitable, Callable
from functools import cache
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from store.rules.exploration.ledger import Purged, UndoEnds
from store.rules.exploration.played import Doors, Trace, about_undo, play, sampled
from store.rules.exploration.scopes import PLAYED, PLAYED_UNDO
from store.rules.exploration.search import Search
from support.ways import WAYS, OnThread, stored_at_once

from effectlog._base.model import RunState
from effectlog.store import commands as c
from effectlog.store.postgres.store import PostgresStore
from effectlog.store.sqlite.store import SqliteStore
from effectlog.testing.clock import MovableClock

_RECORDS = (c.Claim, c.StartEffect, c.FinishEffect, c.EndAttempt)
_MOSTLY = 0.9
_STATES = 1_000
"""A part of each scope, the nearest states first: their traces are short and have every kind of change there
is."""


@cache
def _sampled(count: int) -> list[Trace]:
    found: list[Trace] = []
    for scope in PLAYED:
        search = Search(scope, most_states=_STATES, progress=False)
        assert not search.run().broken
        found += sampled(search, count)
    return found


@pytest.fixture
def traces(request: pytest.FixtureRequest) -> list[Trace]:
    """Traces of each scope, the shortest to each kind of change among them. A wait is refused on a loop, so
    an async test can't search for them itself."""
    return _sampled(400 if request.node.get_closest_marker("long") else 80)


@pytest.fixture
def undo_traces() -> list[Trace]:
    """One trace for each answer that the store gives around an undo."""
    found: list[Trace] = []
    for scope in PLAYED_UNDO:
        search = Search(scope, progress=False)
        assert not search.run().broken
        found += about_undo(search)
    steps = [step for trace in found for step in trace]
    assert {step.outcome[1:3] for step in steps if isinstance(step.command, c.UndoRun)} >= {
        *((state, first) for state in (RunState.FAILED, RunState.CANCELLED) for first in (True, False)),
        (c.Refusal.IN_DOUBT, RunState.CANCELLED),
        (c.Refusal.WRONG_STATE, RunState.RUNNING),
        (c.Refusal.NOT_FOUND, None),
    }
    begun = [step for step in steps if step.rows.undos]
    assert {c.EndAttempt, c.FinishEffect, c.RetryRun, UndoEnds} <= {type(step.command) for step in begun}
    assert {step.rows.run is None for step in begun if isinstance(step.command, Purged)} == {True, False}
    return found


_TIME = {"lapse": "lease_expires = 0", "due": "due_at = 0"}

_SHIFT_SQLITE = (
    """UPDATE effectlog_marks SET at = at - :by, value = CASE kind
        WHEN 'timer' THEN CAST(printf('%.6f', CAST(CAST(value AS TEXT) AS REAL) - :by) AS BLOB) ELSE value END
        WHERE run_id = :run""",
    """UPDATE effectlog_runs SET due_at = due_at - :by,
        waiting = json_set(waiting, '$.until', json_extract(waiting, '$.until') - :by)
        WHERE id = :run AND json_extract(waiting, '$.until') IS NOT NULL""",
)
_SHIFT_POSTGRES = (
    """UPDATE {}.marks SET at = at - $1, value = CASE kind
        WHEN 'timer' THEN convert_to((convert_from(value, 'UTF8')::float8 - $1)::text, 'UTF8') ELSE value END
        WHERE run_id = $2""",
    """UPDATE {}.runs SET due_at = due_at - $1,
        waiting = jsonb_set(waiting::jsonb, '{{until}}', to_jsonb((waiting::jsonb ->> 'until')::float8 - $1))::text
        WHERE id = $2 AND waiting::jsonb ->> 'until' IS NOT NULL""",
)


async def on_sqlite(path: Path, played: list[Trace], *, batched: bool) -> list[str]:
    clock = MovableClock()
    store = SqliteStore(str(path), clock=clock)
    await store.open()
    beside = sqlite3.connect(path, isolation_level=None)

    async def execute(what: str, runs: list[str]) -> None:
        beside.execute("BEGIN IMMEDIATE")
        beside.executemany(f"UPDATE effectlog_runs SET {_TIME[what]} WHERE id = ?", [(run,) for run in runs])
        beside.execute("COMMIT")

    async def shift(passed: dict[str, float]) -> None:
        beside.execute("BEGIN IMMEDIATE")
        for statement in _SHIFT_SQLITE:
            beside.executemany(statement, [{"by": by, "run": run} for run, by in passed.items()])
        beside.execute("COMMIT")

    try:
        doors = Doors(store.apply, store.get, execute, shift, clock.wall, clock.monotonic)
        return await play(doors, played, batched=batched, name="run")
    finally:
        beside.close()
        await store.close()


async def on_postgres(
    url: str,
    schema: str,
    played: list[Trace],
    *,
    batched: bool,
    way: type[PostgresStore],
    processes: int = 1,
    stored: list[bool] | None = None,
) -> list[str]:
    stores = [way(url, schema=schema) for _ in range(processes)]
    for store in stores:
        await store.open()
        stored_at_once(store, stored)
    beside = await asyncpg.connect(url)

    async def execute(what: str, runs: list[str]) -> None:
        await beside.execute(f"UPDATE {schema}.runs SET {_TIME[what]} WHERE id = ANY($1)", runs)

    async def shift(passed: dict[str, float]) -> None:
        for statement in _SHIFT_POSTGRES:
            await beside.executemany(statement.format(schema), [(by, run) for run, by in passed.items()])

    apply = stores[0].apply if processes == 1 else _apart(stores)
    try:
        doors = Doors(apply, stores[0].get, execute, shift, time.time, time.time)
        return await play(doors, played, batched=batched, name="run")
    finally:
        await beside.close()
        for store in stores:
            await store.close()


def _apart(stores: list[PostgresStore]) -> Callable[[list[Any]], Awaitable[list[Any]]]:
    """Each command by itself: what owners record mostly by one process, which comes to know their rows."""
    chance = random.Random(7)

    async def apply(commands: list[Any]) -> list[Any]:
        outcomes: list[Any] = []
        for command in commands:
            recorded = isinstance(command, _RECORDS) and chance.random() < _MOSTLY
            outcomes += await (stores[0] if recorded else chance.choice(stores)).apply([command])
        return outcomes

    return apply


@pytest.mark.slow
@pytest.mark.parametrize("batched", [False, True])
async def test_sqlite_holds_what_the_rules_say(tmp_path: Path, traces: list[Trace], batched: bool) -> None:
    wrong = await on_sqlite(tmp_path / "effectlog.db", traces, batched=batched)
    assert not wrong, "\n".join(wrong[:3])


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS.values())
async def test_postgresql_holds_what_the_rules_say(
    way: type[PostgresStore], postgres_database: str, postgres_schema: str, traces: list[Trace]
) -> None:
    wrong = await on_postgres(postgres_database, postgres_schema, traces[::3], batched=True, way=way)
    assert not wrong, "\n".join(wrong[:3])


@pytest.mark.slow
@pytest.mark.parametrize("way", [OnThread, pytest.param(PostgresStore, marks=pytest.mark.slow)])
async def test_postgresql_matches_the_rules_when_three_stores_interleave_commands(
    postgres_database: str, postgres_schema: str, traces: list[Trace], way: type[PostgresStore]
) -> None:
    """What a process knows of its runs is out of date then, and must decide nothing."""
    stored: list[bool] = []
    played = traces[1::10]
    wrong = await on_postgres(
        postgres_database, postgres_schema, played, batched=False, way=way, processes=3, stored=stored
    )
    assert not wrong, "\n".join(wrong[:3])
    assert set(stored) == {True, False}, "what is known was always right, or never"


@pytest.mark.slow
async def test_both_stores_hold_what_the_rules_say_of_an_undo(
    tmp_path: Path, postgres_database: str, postgres_schema: str, undo_traces: list[Trace]
) -> None:
    wrong = await on_sqlite(tmp_path / "apart.db", undo_traces, batched=False)
    wrong += await on_sqlite(tmp_path / "batched.db", undo_traces, batched=True)
    wrong += await on_postgres(postgres_database, postgres_schema, undo_traces, batched=True, way=OnThread)
    assert not wrong, "\n".join(wrong[:3])


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("batched", [False, True])
async def test_both_stores_hold_what_the_rules_say_in_thousands_of_traces(
    tmp_path: Path, postgres_database: str, postgres_schema: str, traces: list[Trace], batched: bool
) -> None:
    wrong = await on_sqlite(tmp_path / "effectlog.db", traces, batched=batched)
    wrong += await on_postgres(postgres_database, postgres_schema, traces, batched=batched, way=OnThread)
    assert not wrong, "\n".join(wrong[:3])
