"""Danger: a run that is asked to cancel begins something that outlives it: a child run, or a wait.

Or the request outlives a retry.
"""

from pathlib import Path

import pytest
from support.new_store import new_store

from effectlog import MarkKind
from effectlog.store import commands as c
from effectlog.store.rows import NewRun
from effectlog.store.sqlite import SqliteStore

FENCE = c.Fence("parent", 1)
CHILD = NewRun("child", "task", b"[]", parent_id="parent", depth=1)


@pytest.fixture
async def store(tmp_path: Path):
    """With a running run that is asked to cancel."""
    store = SqliteStore(new_store(tmp_path))
    await store.open()
    await store.apply([c.CreateRuns((NewRun("parent", "task", b"[]", due_at=0.0),), "task")])
    await store.apply([c.Claim("owner", "worker", 60.0, (), 1, run_id="parent")])
    await store.apply([c.CancelRun("parent")])
    yield store
    await store.close()


@pytest.mark.parametrize(
    "command",
    [
        c.CreateRuns((CHILD,), "task", fence=FENCE),
        c.Mark("parent", MarkKind.TIMER, "nap", delay=5.0, fence=FENCE),
    ],
    ids=["a child run", "a timer"],
)
async def test_a_cancelling_run_cannot_create_a_child_run_or_a_timer(
    store: SqliteStore, command: c.Command
) -> None:
    assert await store.apply([command]) == [c.Refused(c.Refusal.CANCELLING, "running")]
    assert await store.get("child") is None
    assert not (await store.get("parent")).marks


async def test_a_forced_retry_withdraws_the_cancellation(store: SqliteStore) -> None:
    await store.apply([c.RetryRun("parent", force=True)])
    await store.apply([c.Claim("owner", "worker", 60.0, (), 1, run_id="parent")])
    (outcome,) = await store.apply([c.CreateRuns((CHILD,), "task", fence=c.Fence("parent", 2))])
    assert isinstance(outcome, c.Created)
