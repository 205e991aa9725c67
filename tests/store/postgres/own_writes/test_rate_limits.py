"""Danger: the statement that commits at once lets more go than the rules do, or makes all wait in vain."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import pytest
from msgspec.structs import replace
from support.postgres_commands import finish, psql, running, start
from support.ways import stored_at_once

from effectlog._base.model import AttemptOutcome, RunState
from effectlog.store import commands as c
from effectlog.store.rows import LimitRow

if TYPE_CHECKING:
    from effectlog.store.postgres.store import PostgresStore

    OpenStore = Callable[..., Awaitable[PostgresStore]]

LIMIT = c.Limit("api", 100.0, 3, since=1.0)


async def _limit(store: PostgresStore, name: str) -> LimitRow:
    return next(row for row in await store.limits() if row.name == name)


async def test_a_request_with_a_rate_is_one_round_trip(store: PostgresStore) -> None:
    fences = await running(store, count=6)
    stored = stored_at_once(store)
    for fence in fences[:2]:
        (outcome,) = await store.apply([start(fence, limit=LIMIT)])
        assert isinstance(outcome, c.EffectStored)
    end = c.EndAttempt(fences[0], AttemptOutcome.SUCCEEDED, RunState.SUCCEEDED, result=b"1")
    *_, outcome = await store.apply([finish(fences[0]), end, start(fences[2], limit=LIMIT)])
    assert isinstance(outcome, c.EffectStored)
    assert stored == [False, True, True], "only the first, which makes the limit, takes longer"
    (outcome,) = await store.apply([start(fences[3], limit=LIMIT)])
    assert isinstance(outcome, c.Refused)
    (outcome,) = await store.apply([start(fences[4], limit=c.Limit("no rate"))])
    assert stored[-1], "a contract without a rate is slower than none"
    await store.apply([c.SlowDownAll("no rate", 60.0)])
    (outcome,) = await store.apply([start(fences[5], limit=c.Limit("no rate"))])
    assert isinstance(outcome, c.Refused)
    assert outcome.turn is not None
    assert 59 < outcome.turn.delay < 61


@pytest.mark.slow
async def test_both_ways_let_the_same_go(
    open_store: OpenStore, postgres_url: str, postgres_schema: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever the limit's row says: rates, pauses, queues, and rows of another release's rate."""
    chance = random.Random(1)
    quick, slow = await open_store(), await open_store()
    monkeypatch.setattr(slow._applier.known, "decide", lambda *_: None)
    went = stored_at_once(quick)
    async with psql(postgres_url) as other:
        for number in range(40):
            row: dict[str, Any] = {
                "interval": chance.choice([100.0, 100.0, 100.0, 50.0]),
                "full_at": chance.choice([-1000, 50, 150, 250, 350]),
                "paused_until": chance.choice([0, 0, -50, 50]),
                "urgent_at": chance.choice([0, 0, 0, 70]),
                "new_at": chance.choice([0, 0, 0, -70, 70]),
            }
            requests = chance.randint(1, 4)
            found = []
            for name, store in (("quick", quick), ("slow", slow)):
                limit = replace(LIMIT, name=f"{name} {number}")
                await other.execute(
                    f"""INSERT INTO {postgres_schema}.limits
                    SELECT $1, $2, 3, 1, 'server', t + $3, t + $4, t + $5, 0, t + $6
                    FROM (SELECT extract(epoch FROM clock_timestamp())::float8 AS t) AS now""",
                    limit.name,
                    *map(float, row.values()),
                )
                fences = await running(store, count=requests)
                outcomes = await store.apply([start(fence, limit=limit) for fence in fences])
                stored = await _limit(store, limit.name)
                granted = [isinstance(outcome, c.EffectStored) for outcome in outcomes]
                found.append((granted, stored.interval, stored.burst, stored.full_at - store.clock.wall()))
            assert found[0][:3] == found[1][:3], row
            assert found[0][3] == pytest.approx(found[1][3], abs=5.0), row
    assert {True, False} <= set(went), "one of the ways was never taken"


async def test_requests_of_two_priorities_share_a_round_trip_and_both_count(store: PostgresStore) -> None:
    first, bulk, urgent, late = await running(store, count=4)
    await store.apply([start(first, limit=LIMIT)])
    stored = stored_at_once(store)
    await store.apply([start(bulk, limit=LIMIT), start(urgent, limit=replace(LIMIT, rank=1))])
    assert stored == [True]
    (outcome,) = await store.apply([start(late, limit=replace(LIMIT, rank=1))])
    assert isinstance(outcome, c.Refused)
