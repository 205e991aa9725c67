"""Danger: the server's clock is set back, and what nobody asked to wait waits until it has caught up.

No test can set it. Instead everything that is stored moves into the future, which is the same to the store.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest
from support.postgres_commands import claim, create, do, new_run, psql, start

from effectlog._base.model import AttemptOutcome, MarkKind, RunState
from effectlog.store import commands as c

if TYPE_CHECKING:
    from effectlog.store.postgres.store import PostgresStore

HOUR = 3600.0
BEAT = c.ReportWorker("a", "worker a", "host", 1, 1, None)
PAUSE = 0.2


async def _set_back(url: str, schema: str) -> None:
    async with psql(url) as person:
        await person.execute(f'SET search_path TO "{schema}"')
        await person.execute("UPDATE runs SET due_at = due_at + $1, created_at = created_at + $1", HOUR)
        for run_id, text in await person.fetch("SELECT id, waiting FROM runs WHERE waiting IS NOT NULL"):
            waiting = json.loads(text)
            waiting |= {name: waiting[name] + HOUR for name in ("since", "until")}
            moved = json.dumps(waiting, separators=(",", ":"))
            await person.execute("UPDATE runs SET waiting = $1 WHERE id = $2", moved, run_id)
        await person.execute(
            "UPDATE attempts SET started_at = started_at + $1, ended_at = ended_at + $1", HOUR
        )
        await person.execute("UPDATE workers SET beat_at = beat_at + $1", HOUR)


async def _left(store: PostgresStore, how: str) -> None:
    """Leave the one run of the store so, as the clock shows the later time still."""
    if how == "enqueued":
        return
    claimed = await do(store, claim())
    fence = c.Fence(claimed.runs[0].row.id, 1)
    if how == "executed":
        return
    error, waited = AttemptOutcome.ERROR, AttemptOutcome.WAITED
    if how == "to be tried again":
        await do(store, c.EndAttempt(fence, error, RunState.PENDING, delay=60.0))
    elif how == "retried by a person":
        await do(store, c.EndAttempt(fence, error, RunState.FAILED))
        await do(store, c.RetryRun(fence.run_id))
    elif how == "for a limit":
        wait = c.Wait(MarkKind.RATE, "bank", delay=PAUSE, lane=2)
        await do(store, c.EndAttempt(fence, waited, RunState.WAITING, wait=wait))
    elif how == "for a doubt":
        await do(store, start(fence))
        wait = c.Wait(MarkKind.DOUBT, "charge", delay=PAUSE)
        await do(store, c.EndAttempt(fence, waited, RunState.WAITING, wait=wait))


@pytest.mark.parametrize(
    "how",
    ["enqueued", "executed", "to be tried again", "retried by a person", "for a limit", "for a doubt"],
)
async def test_what_nobody_asked_to_wait(
    store: PostgresStore, postgres_url: str, postgres_schema: str, how: str
) -> None:
    await do(store, create(new_run()))
    await _left(store, how)
    await do(store, BEAT)
    await _set_back(postgres_url, postgres_schema)
    if how == "executed":
        (running,) = await store.lapsed(frozenset({"a"}))
        gone = c.EndAttempt(
            c.Fence(running.id, 1), AttemptOutcome.EXPIRED, RunState.PENDING, c.Guard.LAPSED, frozenset({"a"})
        )
        await do(store, gone)
    else:
        await do(store, BEAT)
    due = await store.due(["task"])
    assert due.now or (due.next_in is not None and due.next_in <= PAUSE)


async def test_what_was_asked_to_wait_still_waits(
    store: PostgresStore, postgres_url: str, postgres_schema: str
) -> None:
    await do(store, create(new_run(delay=1.0)))
    await do(store, BEAT)
    await _set_back(postgres_url, postgres_schema)
    await do(store, BEAT)
    due = await store.due(["task"])
    assert not due.now
    assert due.next_in is not None
    assert due.next_in > HOUR - 10
