"""Danger: a run ends in one statement whose snapshot lacks its parent's wait, which then never ends."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from support.polling import eventually
from support.postgres_commands import do, psql, running

from effectlog import AttemptOutcome, RunState
from effectlog._base.model import MarkKind
from effectlog.store import commands as c

GATE = 4711
WAITERS = f"SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objid = {GATE} AND NOT granted"


@pytest.mark.parametrize("lock", ["", "FOR SHARE", "FOR UPDATE"])
async def test_a_parent_parks_between_the_snapshot_and_the_lock_of_its_childs_end(
    open_store: Any, postgres_url: str, postgres_schema: str, lock: str
) -> None:
    ending, parking = await open_store(), await open_store()
    (child,), (parent,) = await running(ending), await running(parking, "b")
    gated = f"id = k.id AND pg_advisory_xact_lock_shared({GATE})::text = '' OFFSET 0"
    ending._sql["commit_ends"] = ending._sql["commit_ends"].replace("id = k.id OFFSET 0", gated)
    wait = c.Wait(MarkKind.RESULT, child.run_id, runs=(child.run_id,))

    async def wake() -> None:
        for run_id in (await parking.due(["task"])).to_wake:
            await do(parking, c.Wake(run_id))

    async with psql(postgres_url) as other, asyncio.timeout(30):
        await other.execute(f"SELECT pg_advisory_lock({GATE})")
        command = c.EndAttempt(child, AttemptOutcome.SUCCEEDED, RunState.SUCCEEDED, result=b"1")
        end = asyncio.create_task(do(ending, command))
        await eventually(lambda: other.fetchval(WAITERS))
        async with other.transaction():  # As another parent or a heartbeat would.
            await other.execute(f"SELECT 1 FROM {postgres_schema}.runs WHERE id = $1 {lock}", child.run_id)
            await do(parking, c.EndAttempt(parent, AttemptOutcome.WAITED, RunState.WAITING, wait=wait))
            await wake()
        await wake()
        assert not (await parking.due(["task"])).to_wake, "workers would poll for as long as the child runs"
        await other.execute(f"SELECT pg_advisory_unlock({GATE})")
        assert (await end).state is RunState.SUCCEEDED
    await wake()
    assert (await parking.get(parent.run_id)).row.state is RunState.PENDING
