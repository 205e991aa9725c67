"""Danger: a front that is due again waits for all newer runs to park, or takes other keys' turns."""

import pytest
from support.chats import Chats, in_line
from support.moved_time import HOUR
from support.polling import eventually

from effectlog import Retry, RunState, StoreError, current_log, durable_task, join, sleep
from effectlog._base.model import AttemptOutcome
from effectlog.store import commands as c

NEWER = [str(number) for number in range(6)]
ORDERED = {"name": "turn", "concurrency_key": "{chat}", "ordered": True}


async def parked_before(front, newer):
    """Count the newer runs that were claimed before the front's last attempt."""
    resumed = (await front.record()).attempts[-1].started_at
    return sum([(await run.record()).attempts[0].started_at < resumed for run in newer])


async def stopped(log, run):
    """Let a worker execute the run until it has to wait."""
    async with log.worker():
        await eventually(run.record, lambda found: found.attempts and found.state != "running")


@pytest.mark.parametrize("cause", ["retry", "sleep", "signal", "approval"])
async def test_a_front_that_is_due_again_waits_for_one_newer_run(log, clock, cause):
    chats = Chats()
    (front,) = await chats.line(log, cause)
    await stopped(log, front)
    newer = await chats.line(log, *NEWER)
    if cause == "signal":
        await front.send("go", None, by="Ada")
    elif cause == "approval":
        await log.approve(front.id, "refund", by="Ada")
    else:
        clock.advance(2 * HOUR)
    async with log.worker():
        await join(newer)
    assert (await parked_before(front, newer), chats.answered) == (1, [cause, *NEWER])
    assert await parked_before(newer[0], newer[1:]) < len(NEWER) - 1, "the next front has waited for all"


async def test_a_front_whose_child_has_ended_waits_for_one_newer_run(log):
    @durable_task(name="child", key="child")
    async def child() -> None:
        await sleep("sleep", HOUR)

    @durable_task(**ORDERED)
    async def turn(chat: str, waits: bool) -> None:
        if waits:
            await join([await current_log().enqueue(child)], return_exceptions=True)

    await stopped(log, front := await log.enqueue(turn, "ann", True))
    newer = await log.enqueue_many(turn, [("ann", False) for _ in NEWER])
    (awaited,) = (await front.record()).waiting.run_ids
    await (await log.get_run(awaited)).cancel()
    await log.run_service.engine.commit(c.Wake(front.id))
    async with log.worker():
        await join([front, *newer])
    assert await parked_before(front, newer) == 1


@pytest.mark.parametrize(("crashes", "parked"), [(1, 0), (c.SUSPECT_CRASHES + 1, 1)])
async def test_a_crashed_front_waits_for_at_most_one_newer_run(log, crashes, parked):
    chats, commit = Chats(), log.run_service.engine.commit
    front, *newer = await chats.line(log, "front", *NEWER)
    for number in range(1, crashes + 1):
        await commit(c.Claim("gone", "gone", 60.0, (c.TaskLimit(("turn",)),), 1, run_id=front.id))
        await commit(c.EndAttempt(c.Fence(front.id, number), AttemptOutcome.EXPIRED, RunState.PENDING))
    async with log.worker():
        await join(newer)
    assert (await parked_before(front, newer), chats.answered) == (parked, ["front", *NEWER])


async def test_a_front_that_keeps_failing_has_only_its_own_keys_turns(log):
    begun = []

    @durable_task(retry=Retry(max_attempts=99, delay=0), **ORDERED)
    async def turn(chat: str) -> None:
        begun.append(chat)
        if "bob" not in begun:
            raise ConnectionError

    runs = [await log.enqueue(turn, chat) for chat in ("ann", "ann", "ann", "bob")]
    async with log.worker(concurrency=1):
        await join(runs)
    assert begun.index("bob") == 3


async def test_a_front_that_is_not_due_is_not_moved_up(log, monkeypatch):
    chats, engine = Chats(), log.run_service.engine
    (front,) = await chats.line(log, "retry")
    await stopped(log, front)
    due_at = (await front.record()).due_at
    await engine.commit(c.MoveUp(front.id, 0.0), c.MoveUp("purged", 0.0))
    *_, last = await chats.line(log, "2", "3")
    commit, sent = engine.commit_beside, []
    monkeypatch.setattr(engine, "commit_beside", lambda *commands: sent.extend(commands) or commit(*commands))
    async with log.worker():
        await in_line(last)
    assert (await front.record()).due_at == due_at
    assert c.MoveUp not in map(type, sent), "joining a stopped line has cost another transaction"


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
async def test_a_run_parks_although_it_could_not_move_the_front_up(log, clock, monkeypatch):
    chats, engine = Chats(), log.run_service.engine
    commit, troubles = engine.commit_beside, [StoreError("the front is locked", transient=True)]

    async def fails_once(*commands):
        if troubles and isinstance(commands[0], c.MoveUp):
            raise troubles.pop()
        return await commit(*commands)

    monkeypatch.setattr(engine, "commit_beside", fails_once)
    (front,) = await chats.line(log, "retry")
    await stopped(log, front)
    newer = await chats.line(log, *NEWER)
    clock.advance(2 * HOUR)
    async with log.worker():
        await join(newer)
    assert await parked_before(front, newer) == 2
    assert [one.outcome for one in (await newer[0].record()).attempts] == ["waited", "succeeded"]
