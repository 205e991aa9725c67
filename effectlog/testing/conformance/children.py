"""Checks runs that wait for other runs to end."""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.model import AttemptOutcome, MarkKind, RunState
from effectlog.store import commands as c
from effectlog.testing.conformance.expectations import accepted, equal, expect
from effectlog.testing.conformance.guarantee import Topic

if TYPE_CHECKING:
    from effectlog.testing.conformance.scratch import Bench

topic = Topic("children")


def _park_of(bench: Bench, parent: c.Fence, *awaited: str) -> c.EndAttempt:
    wait = c.Wait(MarkKind.RESULT, awaited[0], runs=awaited)
    return bench.end_of(parent, RunState.WAITING, AttemptOutcome.WAITED, wait=wait)


async def _park(bench: Bench, parent: c.Fence, *awaited: str) -> RunState:
    return accepted(await bench.do(_park_of(bench, parent, *awaited)), c.RunMoved).state


async def _look(bench: Bench, run_id: str) -> RunState:
    """Wake the run if the store lists it in ``to_wake``, as a worker would. Return the run's state."""
    if run_id in (await bench.store.due(())).to_wake:
        await bench.do(c.Wake(run_id))
    return (await bench.run(run_id)).state


@topic.guarantee("a run that waits for others goes on once all of them have ended, however they ended")
async def _(bench: Bench) -> None:
    parent = await bench.running()
    children = [await bench.running(task="child") for _ in range(4)]
    equal(await _park(bench, parent, *(fence.run_id for fence in children)), RunState.WAITING, "run state")
    stored = await bench.stored(parent.run_id)
    equal(set(stored.awaited), {fence.run_id for fence in children}, "the awaited runs")
    await bench.end(children[0])
    await bench.end(children[1], RunState.FAILED)
    equal(await _look(bench, parent.run_id), RunState.WAITING, "the parent's state with 2 children left")
    await bench.do(c.CancelRun(children[2].run_id, force=True))
    await bench.crash(children[3], state=RunState.FAILED)
    equal(await _look(bench, parent.run_id), RunState.PENDING, "the parent's state after all have ended")
    equal(await bench.claim(), [parent.run_id], "the runs claimed")


@topic.guarantee("a run does not wait for one that has ended, or is not stored")
async def _(bench: Bench) -> None:
    child = await bench.running(task="child")
    await bench.end(child)
    state = await _park(bench, await bench.running(), child.run_id, "no such run")
    equal(state, RunState.PENDING, "the run's state")


@topic.guarantee("an end in the batch of the park is not missed")
async def _(bench: Bench) -> None:
    for ends_first in (True, False):
        parent, child = await bench.running(), await bench.running(task="child")
        both = (bench.end_of(child), _park_of(bench, parent, child.run_id))
        await bench.batch(*(both if ends_first else reversed(both)))
        equal(await _look(bench, parent.run_id), RunState.PENDING, f"run state, ends first: {ends_first}")


@topic.guarantee("a run that is tried again is waited for again")
async def _(bench: Bench) -> None:
    parent, first, last = await bench.running(), await bench.running(), await bench.running()
    await _park(bench, parent, first.run_id, last.run_id)
    await bench.end(first, RunState.FAILED)
    await bench.do(c.RetryRun(first.run_id))
    await bench.end(last)
    equal(await _look(bench, parent.run_id), RunState.WAITING, "the parent's state during the retry")
    await bench.end(await bench.take(first.run_id))
    equal(await _look(bench, parent.run_id), RunState.PENDING, "the parent's state after both have ended")


@topic.guarantee("of runs that wait for each other, the one goes on that is told of it")
async def _(bench: Bench) -> None:
    first, second = await bench.running(), await bench.running()
    await _park(bench, first, second.run_id)
    await _park(bench, second, first.run_id)
    await bench.do(c.Wake(first.run_id))
    equal((await bench.run(first.run_id)).state, RunState.WAITING, "the run's state after a plain Wake")
    await bench.do(c.Wake(first.run_id, in_ring=True))
    states = [(await bench.run(fence.run_id)).state for fence in (first, second)]
    equal(states, [RunState.PENDING, RunState.WAITING], "the states after Wake(in_ring=True)")


@topic.guarantee("nobody looks for long at a run whose wait is not over, or that waits for something else")
async def _(bench: Bench) -> None:
    parent, child = await bench.running(), await bench.running(task="child")
    await _park(bench, parent, child.run_id)
    await _look(bench, parent.run_id)
    expect(parent.run_id not in (await bench.store.due(())).to_wake, "the run stays in to_wake after a Wake")
    await bench.do(c.CancelRun(parent.run_id))
    await bench.end(child)
    expect(parent.run_id not in (await bench.store.due(())).to_wake, "an ended run is listed in to_wake")
    asleep = await bench.running()
    await bench.end(asleep, RunState.WAITING, AttemptOutcome.WAITED, wait=c.Wait(MarkKind.SIGNAL, "paid"))
    await bench.do(c.Wake(asleep.run_id))
    equal((await bench.run(asleep.run_id)).state, RunState.WAITING, "the state of a run awaiting a signal")


@topic.guarantee("a run is not purged while another waits for it, or while its parent has not ended")
async def _(bench: Bench) -> None:
    parent, awaited = await bench.running(), await bench.running(task="child")
    own = await bench.take(await bench.create("child", parent_id=parent.run_id))
    other = await bench.running()
    await _park(bench, parent, awaited.run_id, other.run_id)
    for fence in (awaited, own):
        await bench.end(fence)
    purge = c.Purge(0.0, (RunState.SUCCEEDED,), 10, run_ids=(awaited.run_id, own.run_id))
    equal(accepted(await bench.do(purge), c.Purged).count, 0, "the number of purged runs")
    await bench.do(c.CancelRun(parent.run_id))
    equal(accepted(await bench.do(purge), c.Purged).count, 2, "the runs purged after the parent ended")
