"""Guarantees about approvals, schedules, awaited runs, undo, rate limits and pauses."""

from __future__ import annotations

import math
from typing import Any

from msgspec.structs import replace

from effectlog._base.model import AttemptOutcome, MarkKind, RunState
from effectlog.store import commands as c
from effectlog.store.optional_reads import can_pause
from effectlog.store.protocol import ListsQuestions
from effectlog.store.rows import MarkRow, Question, ScheduleRow
from effectlog.store.rules.approvals import id_of, verdict_of
from effectlog.store.rules.undo import child_key, undoable_of
from effectlog.testing.conformance.bench import (
    Bench,
    GuaranteeBroken,
    Topic,
    accepted,
    equal,
    expect,
    expect_refused,
)

APPROVALS = Topic("approvals")
"""Checks that a request needs its approval, and that an approval covers no other operation."""

_PAY = Question("pay", "bank", {"cents": "1999"}, ("Pay ", "1999", " cents?"))


async def _ask(bench: Bench, fence: c.Fence, key: str = "charge", **changes: Any) -> MarkRow:
    asked = await bench.do(c.Ask(fence, key, replace(_PAY, **changes)))
    return accepted(asked, c.MarkStored).mark


async def _hold(bench: Bench, fence: c.Fence, *keys: str) -> RunState:
    return await bench.end(fence, RunState.HELD, AttemptOutcome.HELD, asks=keys or ("charge",))


def _answer(run_id: str, key: str = "charge", *, approved: bool = True, **fields: Any) -> c.AnswerQuestion:
    fields.setdefault("by", "ann")
    return c.AnswerQuestion(run_id, key, approved, **fields)


async def _asked(bench: Bench, **changes: Any) -> str:
    """Create a run that is held until a person answers its question."""
    fence = await bench.running()
    await _ask(bench, fence, **changes)
    equal(await _hold(bench, fence), RunState.HELD, "the state of a run with an open question")
    return fence.run_id


async def _start(bench: Bench, fence: c.Fence, question: Question | None = _PAY) -> c.Outcome:
    return await bench.do(bench.start_of(fence, question=question))


@APPROVALS.guarantee(
    "an effect that needs an approval does not start without one, whatever the caller's code says"
)
async def _(bench: Bench) -> None:
    fence = await bench.running()
    expect_refused(await _start(bench, fence), c.Refusal.UNAPPROVED)
    await _ask(bench, fence)
    for question in (_PAY, None):
        expect_refused(await _start(bench, fence, question), c.Refusal.UNAPPROVED)
    equal((await bench.stored(fence.run_id)).effects, [], "the run's effects")


@APPROVALS.guarantee("a question holds its run, and the approval lets it go on and start just that effect")
async def _(bench: Bench) -> None:
    run_id = await _asked(bench)
    equal(await bench.claim(), [], "the runs claimed before the answer")
    answered = accepted(await bench.do(_answer(run_id)), c.MarkStored)
    equal(answered.state, RunState.PENDING, "the run state returned for the answer")
    claimed = await bench.claimed("task")
    equal({mark.kind for mark in claimed[0].marks}, {MarkKind.QUESTION, MarkKind.ANSWER}, "run marks")
    fence = c.Fence(run_id, claimed[0].row.attempt)
    for other in ({"cents": "2999"}, {"cents": "1999", "currency": "USD"}, {}):
        expect_refused(await _start(bench, fence, replace(_PAY, fingerprints=other)), c.Refusal.UNAPPROVED)
    for changed in (replace(_PAY, effect="refund"), replace(_PAY, contract="bank (account b)"), None):
        expect_refused(await _start(bench, fence, changed), c.Refusal.UNAPPROVED)
    equal(await bench.do(c.Ask(fence, "charge", _PAY)), c.Done(), "the outcome of asking again")
    accepted(await _start(bench, fence), c.EffectStored)


@APPROVALS.guarantee(
    "an approval covers later requests of its operation until the run ends, and none after that"
)
async def _(bench: Bench) -> None:
    run_id = await _asked(bench)
    await bench.do(_answer(run_id))
    fence = await bench.take(run_id)
    accepted(await _start(bench, fence), c.EffectStored)
    fence = await bench.find_abandoned(fence)
    await bench.start(fence, question=_PAY)
    await bench.finish(fence, c.RequestOutcome.NOT_APPLIED)
    await bench.settle(run_id, applied=False)
    await bench.start(fence, question=_PAY)
    await bench.finish(fence, c.RequestOutcome.NOT_APPLIED)
    await bench.end(fence, RunState.FAILED)
    await bench.do(c.RetryRun(run_id))
    fence = await bench.take(run_id)
    seen = (await bench.effect(run_id)).version
    await bench.refuses(bench.start_of(fence, seen=seen, question=_PAY), c.Refusal.UNAPPROVED)
    equal((await _ask(bench, fence)).key, "2:charge", "the question asked after the retry")


@APPROVALS.guarantee("of two answers the first stays, and the other is told who gave it")
async def _(bench: Bench) -> None:
    run_id = await _asked(bench)
    first = accepted(await bench.do(_answer(run_id)), c.MarkStored).mark
    equal(accepted(await bench.do(_answer(run_id)), c.MarkStored).mark, first, "the same answer again")
    for other in (_answer(run_id, approved=False), _answer(run_id, by="bob")):
        refused = await bench.refuses(other, c.Refusal.CONFLICT)
        equal(refused.mark, first, "the answer that the refusal shows")


@APPROVALS.guarantee("an answer that came while its attempt was ending is not missed")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await _ask(bench, fence)
    await bench.do(_answer(fence.run_id))
    equal(await _hold(bench, fence), RunState.PENDING, "the run's state")
    for answered_first in (True, False):
        fence = await bench.running()
        await _ask(bench, fence)
        hold = bench.end_of(fence, RunState.HELD, AttemptOutcome.HELD, asks=("charge",))
        both = (_answer(fence.run_id), hold)
        await bench.batch(*(both if answered_first else reversed(both)))
        state = await bench.state(fence.run_id)
        equal(state, RunState.PENDING, f"the run's state, answered first: {answered_first}")


@APPROVALS.guarantee("one answer of several lets the run go on")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    for key in ("charge", "other"):
        await _ask(bench, fence, key)
    equal(await _hold(bench, fence, "charge", "other"), RunState.HELD, "the run's state")
    await bench.do(_answer(fence.run_id, "other"))
    equal(await bench.state(fence.run_id), RunState.PENDING, "the run's state after one answer")


@APPROVALS.guarantee("a rejection is final, also after a retry")
async def _(bench: Bench) -> None:
    run_id = await _asked(bench)
    no = accepted(await bench.do(_answer(run_id, approved=False, reason="wrong IBAN")), c.MarkStored).mark
    for _ in range(2):
        fence = await bench.take(run_id)
        refused = await bench.refuses(c.Ask(fence, "charge", _PAY), c.Refusal.REJECTED)
        equal(refused.mark, no, "the answer that the refusal shows")
        expect_refused(await _start(bench, fence), c.Refusal.UNAPPROVED)
        await bench.end(fence, RunState.FAILED)
        await bench.do(c.RetryRun(run_id))


@APPROVALS.guarantee("a question that nobody answers in time wakes its run, and is rejected for good")
async def _(bench: Bench) -> None:
    run_id = await _asked(bench, within=bench.deadline())
    equal(await bench.claim(), [], "the runs claimed before the due time")
    await bench.pass_deadline()
    await bench.refuses(_answer(run_id), c.Refusal.LATE)
    equal(await bench.claim(), [run_id], "the runs claimed after the due time")
    fence = c.Fence(run_id, (await bench.run(run_id)).attempt)
    answer = (await bench.refuses(c.Ask(fence, "charge", _PAY), c.Refusal.REJECTED)).mark
    equal(answer is not None and verdict_of(answer).expired, True, "whether the question expired")


@APPROVALS.guarantee("an approval that was not used in time is void, and a person is asked anew")
async def _(bench: Bench) -> None:
    run_id = await _asked(bench, within=bench.deadline())
    await bench.do(_answer(run_id))
    await bench.pass_deadline()
    fence = await bench.take(run_id)
    expect_refused(await _start(bench, fence), c.Refusal.UNAPPROVED)
    again = await _ask(bench, fence, fingerprints={"cents": "2999"})
    equal(again.key, "2:charge", "the new question")
    await bench.refuses(_answer(run_id), c.Refusal.CHANGED)
    accepted(await bench.do(_answer(run_id, question=id_of(again))), c.MarkStored)


@APPROVALS.guarantee(
    "a run that has ended takes no answer, and what was answered before is void after its retry"
)
async def _(bench: Bench) -> None:
    run_id = await _asked(bench)
    await bench.do(c.CancelRun(run_id))
    await bench.refuses(_answer(run_id), c.Refusal.WRONG_STATE)
    await bench.do(c.RetryRun(run_id))
    await bench.refuses(_answer(run_id), c.Refusal.NOT_ASKED)
    await bench.refuses(_answer(run_id, "other"), c.Refusal.NOT_ASKED)
    await bench.refuses(_answer("no such run"), c.Refusal.NOT_FOUND)
    fence = await bench.take(run_id)
    again = await _ask(bench, fence)
    await bench.do(_answer(run_id, question=id_of(again)))
    await bench.do(c.CancelRun(run_id, force=True))
    await bench.do(c.RetryRun(run_id))
    expect_refused(await _start(bench, await bench.take(run_id)), c.Refusal.UNAPPROVED)


@APPROVALS.guarantee("an open question about another call is no question about this one")
async def _(bench: Bench) -> None:
    run_id = await _asked(bench)
    await bench.do(_answer(run_id))
    fence = await bench.take(run_id)
    other = replace(_PAY, fingerprints={"cents": "2999"})
    await bench.refuses(c.Ask(fence, "charge", other), c.Refusal.CONFLICT)


@APPROVALS.guarantee("an attempt that lost its run asks nothing")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.find_abandoned(fence)
    await bench.refuses(c.Ask(fence, "charge", _PAY), c.Refusal.NOT_OWNER)
    equal((await bench.stored(fence.run_id)).marks, [], "the marks of the run")


@APPROVALS.guarantee("what is asked over all runs is found until it is answered or its run has ended")
async def _(bench: Bench) -> None:
    store = bench.store
    if not isinstance(store, ListsQuestions):
        return
    answered, cancelled, open_still = [await _asked(bench) for _ in range(3)]
    await bench.do(_answer(answered))
    await bench.do(c.CancelRun(cancelled))
    found = [mark.run_id for mark in await store.questions() if mark.run_id.startswith(bench.prefix)]
    equal(found, [open_still], "the runs with open questions")
    await bench.do(c.RetryRun(cancelled))  # It voids the first question.
    again = await _ask(bench, await bench.take(cancelled))
    found = [mark.key for mark in await store.questions() if mark.run_id == cancelled]
    equal(found, [again.key], "the open questions after a cancel and a retry")


SCHEDULES = Topic("schedules")
"""Checks that a schedule's tick and its run are recorded atomically, and only once."""

_HOUR = 3600.0
_HOURLY = "every 3600 s"


async def _put(bench: Bench, task: str = "task", **fields: Any) -> ScheduleRow:
    schedule = c.Schedule(bench.name(task), fields.pop("expression", _HOURLY), **fields)
    bench.undo.append(c.PutSchedules((schedule.task,), ()))
    accepted(await bench.do(c.PutSchedules((schedule.task, *schedule.aliases), (schedule,))), c.Done)
    return await _schedule(bench, task)


async def _schedule(bench: Bench, task: str = "task") -> ScheduleRow:
    found = [row for row in await bench.store.schedules() if row.task == bench.name(task)]
    if not found:
        raise GuaranteeBroken(f"the schedule of {bench.name(task)} is gone")
    return found[0]


def _tick(bench: Bench, row: ScheduleRow, key: str | None = None) -> c.Tick:
    run = bench.new_run()
    run.task = row.task
    made = c.CreateRuns((run,), scope=run.task, idempotency_key=key or f"tick:{row.next_at}")
    return c.Tick(row.task, row.seen, (made,), row.next_at, row.next_at + _HOUR)


@SCHEDULES.guarantee(
    "a schedule that is declared again keeps its next tick, and one that changed goes on from now"
)
async def _(bench: Bench) -> None:
    first = await _put(bench, missed="all", overlap="skip")
    expect(0 < first.next_at - bench.store.clock.wall() <= _HOUR + 1, f"the next tick is at {first.next_at}")
    equal((first.missed, first.overlap, first.timezone), ("all", "skip", "UTC"), "the schedule's options")
    await bench.pass_time(0.1)
    equal(await _put(bench, missed="all", overlap="skip"), first, "the schedule, declared again")
    changed = await _put(bench, expression="every 60 s")
    expect(0 < changed.next_at - bench.store.clock.wall() <= 61, f"the next tick is at {changed.next_at}")  # noqa: PLR2004


@SCHEDULES.guarantee("a task that is declared without a schedule loses it, and another one's stays")
async def _(bench: Bench) -> None:
    other = await _put(bench, "other")
    await _put(bench)
    await bench.do(c.PutSchedules((bench.name(),), ()))
    found = [row for row in await bench.store.schedules() if row.task.startswith(bench.prefix)]
    equal(found, [other], "the remaining schedules")


@SCHEDULES.guarantee("a renamed task has one schedule, under the name of the code that opened last")
async def _(bench: Bench) -> None:
    old = await _put(bench, "old")
    new = await _put(bench, "new", aliases=(old.task,))
    equal(new.next_at, old.next_at, "the renamed schedule's next tick")
    again = await _put(bench, "old")
    found = [row for row in await bench.store.schedules() if row.task.startswith(bench.prefix)]
    equal(found, [again], "the schedules after the old code reopens the store")


@SCHEDULES.guarantee("a tick makes its run and moves the schedule on; whoever comes second is refused")
async def _(bench: Bench) -> None:
    row = await _put(bench)
    one, other = _tick(bench, row), _tick(bench, row)
    first, second = await bench.batch(one, other)
    (run_id,) = accepted(first, c.Ticked).run_ids
    expect_refused(second, c.Refusal.CHANGED)
    await bench.refuses(other, c.Refusal.CHANGED)
    equal(await bench.state(run_id), RunState.PENDING, "the state of the tick's run")
    moved = await _schedule(bench)
    equal((moved.last_at, moved.next_at), (row.next_at, row.next_at + _HOUR), "the last and next ticks")
    equal((moved.last_run, moved.last_state), (run_id, RunState.PENDING), "the schedule's last run")
    equal(await bench.store.get(other.runs[0].runs[0].id), None, "the second tick's run")


@SCHEDULES.guarantee("a tick that was decided on another expression is refused")
async def _(bench: Bench) -> None:
    row = await _put(bench)
    await _put(bench, expression="every 1800 s")
    await bench.refuses(_tick(bench, row), c.Refusal.CHANGED)


@SCHEDULES.guarantee("a tick whose key has a run makes no other, and moves the schedule on")
async def _(bench: Bench) -> None:
    row = await _put(bench)
    await bench.do(_tick(bench, row, key="noon"))
    again = accepted(await bench.do(_tick(bench, await _schedule(bench), key="noon")), c.Ticked)
    equal(again.run_ids, (), "the runs created by the repeated tick")
    equal((await _schedule(bench)).next_at, row.next_at + 2 * _HOUR, "the next tick")


@SCHEDULES.guarantee("with overlap='skip' a tick makes no run while the last one is not over")
async def _(bench: Bench) -> None:
    (run_id,) = accepted(await bench.do(_tick(bench, await _put(bench, overlap="skip"))), c.Ticked).run_ids
    skipped = accepted(await bench.do(_tick(bench, await _schedule(bench))), c.Ticked)
    equal((skipped.run_ids, skipped.skipped_for), ((), run_id), "a tick's outcome while a run is pending")
    equal((await _schedule(bench)).skipped, 1, "the ticks that were skipped")
    await bench.end(await bench.take(run_id), RunState.FAILED)
    after = accepted(await bench.do(_tick(bench, await _schedule(bench))), c.Ticked)
    equal(len(after.run_ids), 1, "the runs created by a tick after the last run failed")
    equal((await _schedule(bench)).skipped, 0, "the ticks that were skipped since")


@SCHEDULES.guarantee("a paused schedule takes no tick, whoever declares it again, and goes on from now")
async def _(bench: Bench) -> None:
    row = await _put(bench)
    accepted(await bench.do(c.PauseSchedule(row.task, paused=True)), c.Done)
    expect((await _put(bench)).paused, "declaring the schedule again resumed it")
    await bench.refuses(_tick(bench, row), c.Refusal.CHANGED)
    accepted(await bench.do(c.PauseSchedule(row.task, paused=False)), c.Done)
    equal((await _schedule(bench)).paused, False, "whether the schedule is paused")
    accepted(await bench.do(_tick(bench, await _schedule(bench))), c.Ticked)
    await bench.refuses(c.PauseSchedule(bench.name("none"), paused=True), c.Refusal.NOT_FOUND)


CHILDREN = Topic("children")
"""Checks runs that wait for other runs to end."""


def _park_of(bench: Bench, parent: c.Fence, *awaited: str) -> c.EndAttempt:
    wait = c.Wait(MarkKind.RESULT, awaited[0], runs=awaited)
    return bench.end_of(parent, RunState.WAITING, AttemptOutcome.WAITED, wait=wait)


async def _park(bench: Bench, parent: c.Fence, *awaited: str) -> RunState:
    return accepted(await bench.do(_park_of(bench, parent, *awaited)), c.RunMoved).state


async def _wake(bench: Bench, run_id: str) -> RunState:
    """Wake the run if the store lists it in ``to_wake``, as a worker would. Return the run's state."""
    if run_id in (await bench.store.due(())).to_wake:
        await bench.do(c.Wake(run_id))
    return await bench.state(run_id)


async def _claim(bench: Bench, wanted: str, *, by_id: bool = True) -> c.Fence:
    """Claim a run that has been part of a wait. A claim skips it while a live worker checks that wait."""
    for _try in range(50):
        if claimed := await (bench.claimed(run_id=wanted) if by_id else bench.claimed("task")):
            break
        await bench.pass_time(0.05)
    equal([stored.row.id for stored in claimed], [wanted], "the runs claimed")
    return c.Fence(wanted, claimed[0].row.attempt)


@CHILDREN.guarantee("a run that waits for others goes on once all of them have ended, however they ended")
async def _(bench: Bench) -> None:
    parent = await bench.running()
    children = [await bench.running(task="child") for _ in range(4)]
    equal(await _park(bench, parent, *(fence.run_id for fence in children)), RunState.WAITING, "run state")
    stored = await bench.stored(parent.run_id)
    equal(set(stored.awaited), {fence.run_id for fence in children}, "the awaited runs")
    await bench.end(children[0])
    await bench.end(children[1], RunState.FAILED)
    equal(await _wake(bench, parent.run_id), RunState.WAITING, "the parent's state with 2 children left")
    await bench.do(c.CancelRun(children[2].run_id, force=True))
    await bench.crash(children[3], state=RunState.FAILED)
    equal(await _wake(bench, parent.run_id), RunState.PENDING, "the parent's state after all have ended")
    await _claim(bench, parent.run_id, by_id=False)


@CHILDREN.guarantee("a run that waits for some of several goes on after that many, or at its time")
async def _(bench: Bench) -> None:
    parent, timed = await bench.running(), await bench.running()
    first, second = await bench.running(task="child"), await bench.running(task="child")
    wait = c.Wait(MarkKind.RESULT, first.run_id, runs=(first.run_id, second.run_id), enough=1)
    await bench.park(parent, wait)
    await bench.park(timed, replace(wait, enough=None, delay=0.05))
    await bench.end(second)
    equal(await _wake(bench, parent.run_id), RunState.PENDING, "the state after one of two has ended")
    await bench.pass_time(0.1)
    await _claim(bench, timed.run_id)


@CHILDREN.guarantee("a run does not wait for one that has ended, or is not stored")
async def _(bench: Bench) -> None:
    child = await bench.running(task="child")
    await bench.end(child)
    state = await _park(bench, await bench.running(), child.run_id, "no such run")
    equal(state, RunState.PENDING, "the run's state")


@CHILDREN.guarantee("an end in the batch of the park is not missed")
async def _(bench: Bench) -> None:
    for ends_first in (True, False):
        parent, child = await bench.running(), await bench.running(task="child")
        both = (bench.end_of(child), _park_of(bench, parent, child.run_id))
        await bench.batch(*(both if ends_first else reversed(both)))
        equal(await _wake(bench, parent.run_id), RunState.PENDING, f"run state, ends first: {ends_first}")


@CHILDREN.guarantee("a run that is tried again is waited for again")
async def _(bench: Bench) -> None:
    parent, first, last = await bench.running(), await bench.running(), await bench.running()
    await _park(bench, parent, first.run_id, last.run_id)
    await bench.end(first, RunState.FAILED)
    await bench.do(c.RetryRun(first.run_id))
    await bench.end(last)
    equal(await _wake(bench, parent.run_id), RunState.WAITING, "the parent's state during the retry")
    await bench.end(await _claim(bench, first.run_id))
    equal(await _wake(bench, parent.run_id), RunState.PENDING, "the parent's state after both have ended")


@CHILDREN.guarantee("of runs that wait for each other, the one goes on that is told of it")
async def _(bench: Bench) -> None:
    first, second = await bench.running(), await bench.running()
    await _park(bench, first, second.run_id)
    await _park(bench, second, first.run_id)
    await bench.do(c.Wake(first.run_id))
    equal(await bench.state(first.run_id), RunState.WAITING, "the run's state after a plain Wake")
    await bench.do(c.Wake(first.run_id, in_ring=True))
    states = [await bench.state(fence.run_id) for fence in (first, second)]
    equal(states, [RunState.PENDING, RunState.WAITING], "the states after Wake(in_ring=True)")


@CHILDREN.guarantee("nobody looks for long at a run whose wait is not over, or that waits for something else")
async def _(bench: Bench) -> None:
    parent, child = await bench.running(), await bench.running(task="child")
    await _park(bench, parent, child.run_id)
    await _wake(bench, parent.run_id)
    expect(parent.run_id not in (await bench.store.due(())).to_wake, "the run stays in to_wake after a Wake")
    await bench.do(c.CancelRun(parent.run_id))
    await bench.end(child)
    expect(parent.run_id not in (await bench.store.due(())).to_wake, "an ended run is listed in to_wake")
    asleep = await bench.running()
    await bench.park(asleep, c.Wait(MarkKind.SIGNAL, "paid"))
    await bench.do(c.Wake(asleep.run_id))
    equal(await bench.state(asleep.run_id), RunState.WAITING, "the state of a run awaiting a signal")


@CHILDREN.guarantee("a run is not purged while another waits for it, or while its parent has not ended")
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


UNDO = Topic("undo")
"""Checks that an undo begins once and never over a doubt, and that it finds what it needs."""


def _undo_of(bench: Bench, run_id: str) -> c.UndoRun:
    key = child_key(run_id)
    return c.UndoRun(run_id, bench.new_run("undo", scope=bench.name("undo"), idempotency_key=key), "ann")


@UNDO.guarantee("the arguments of an undo are stored with a started record, and not without one")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    refused, first, later = (c.Undoable("refund", 0, value) for value in (b"1", b"2", b"3"))
    await bench.refuses(bench.start_of(fence, seen=7, undo=refused), c.Refusal.CHANGED)
    for undo in (first, later):
        await bench.start(fence, undo=undo)
        await bench.finish(fence, c.RequestOutcome.NOT_APPLIED)
    stored = [undoable_of(mark) for mark in (await bench.stored(fence.run_id)).marks]
    equal(stored, [first], "the stored arguments")


@UNDO.guarantee("a run is neither failed for an undo nor undone while an effect is in doubt")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    await bench.finish(fence, c.RequestOutcome.UNKNOWN)
    undo = _undo_of(bench, fence.run_id)
    equal(await bench.end(fence, RunState.FAILED, on_dead=undo.child), RunState.HELD, "the run's state")
    await bench.refuses(undo, c.Refusal.WRONG_STATE)
    await bench.do(c.CancelRun(fence.run_id))
    await bench.refuses(undo, c.Refusal.IN_DOUBT)
    equal(await bench.store.get(undo.child.id), None, "the undo's run")


@UNDO.guarantee("an undo begins once, and its run is neither retried nor purged meanwhile")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    first, second = _undo_of(bench, fence.run_id), _undo_of(bench, fence.run_id)
    await bench.end(fence, RunState.FAILED, on_dead=first.child)
    equal(accepted(await bench.do(second), c.RunMoved).changed, False, "whether a second undo began")
    await bench.refuses(c.RetryRun(fence.run_id, force=True), c.Refusal.UNDONE)
    purge = c.Purge(0.0, (RunState.FAILED,), 10, run_ids=(fence.run_id,))
    child = await bench.take(first.child.id)
    equal(accepted(await bench.do(purge), c.Purged).count, 0, "the runs purged during the undo")
    await bench.end(child)
    equal(accepted(await bench.do(purge), c.Purged).count, 1, "the runs purged after the undo")


LIMITS = Topic("limits")
"""Checks that rate limits hold across all workers and cause no unnecessary waiting."""


def _limit(bench: Bench, interval: float = 60.0, burst: int = 1) -> c.Limit:
    name = bench.name("limit")
    if can_pause(bench.store):
        bench.undo.append(c.PauseLimit(name, None))
    bench.undo.append(c.ForgetLimit(name, -math.inf))
    return c.Limit(name, interval, burst, since=1.0)


async def _look_up(bench: Bench, limit: c.Limit) -> c.Turn | None:
    outcome = await bench.do(c.CountLookUp(limit))
    return outcome.turn if isinstance(outcome, c.Refused) else None


async def _start_limited(bench: Bench, fence: c.Fence, limit: c.Limit) -> c.Outcome:
    return await bench.do(bench.start_of(fence, limit=limit))


def _turn(outcome: c.Outcome) -> c.Turn:
    refused = expect_refused(outcome, c.Refusal.LATER)
    if refused.turn is None:
        raise GuaranteeBroken("a request was deferred without a time to retry")
    return refused.turn


@LIMITS.guarantee("no more requests begin than the limit of their destination lets go")
async def _(bench: Bench) -> None:
    limit = _limit(bench, burst=2)
    fences = [await bench.running() for _ in range(4)]
    outcomes = await bench.batch(*(bench.start_of(fence, limit=limit) for fence in fences))
    started = [isinstance(outcome, c.EffectStored) for outcome in outcomes]
    equal(started, [True, True, False, False], "whether each request started")
    first, second = (_turn(outcome).delay for outcome in outcomes[2:])
    expect(59 < first <= 60.1 and 59 < second - first < 61, f"the retry delays are {first} and {second} s")  # noqa: PLR2004
    stored = await bench.store.get(fences[2].run_id)
    equal(stored and stored.effects, [], "the journal after a deferred request")


@LIMITS.guarantee("a request that is refused for another reason uses up nothing of a limit")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    limit = _limit(bench)
    outcome = await _start_limited(bench, replace(fence, attempt=fence.attempt + 1), limit)
    expect_refused(outcome, c.Refusal.NOT_OWNER)
    accepted(await _start_limited(bench, fence, limit), c.EffectStored)


@LIMITS.guarantee("look-ups count as requests, and go before new ones that wait")
async def _(bench: Bench) -> None:
    fence, limit = await bench.running(), _limit(bench)
    equal(await _look_up(bench, limit), None, "the first look-up's delay")
    queue = [_turn(await _start_limited(bench, fence, limit)).delay for _ in range(3)]
    turn = await _look_up(bench, limit)
    expect(
        turn is not None and turn.delay < queue[1], f"a look-up waits for {turn}, new requests for {queue} s"
    )


@LIMITS.guarantee(
    "a pause that a destination asks for holds for everybody, and is never shortened", shared=True
)
async def _(bench: Bench) -> None:
    limit = c.Limit(_limit(bench).name)
    equal(await _look_up(bench, limit), None, "a request's delay when no rate is declared")
    for seconds in (60.0, 5.0):
        accepted(await bench.do(c.SlowDownAll(limit.name, seconds)), c.Done)
    store = await bench.other()
    (outcome,) = await store.apply([c.CountLookUp(limit)])
    delay = _turn(outcome).delay
    expect(55 < delay < 61, f"after pauses of 60 s and 5 s another process waits for {delay} s")  # noqa: PLR2004


@LIMITS.guarantee("of two rates for one limit that of the process which opened last holds")
async def _(bench: Bench) -> None:
    old = _limit(bench)
    new = replace(old, interval=600.0, since=2.0)
    for limit in (old, new, old):
        await _look_up(bench, limit)
    (stored,) = [row for row in await bench.store.limits() if row.name == old.name]
    equal((stored.interval, stored.since), (600.0, 2.0), "the stored rate")


@LIMITS.guarantee(
    "a run that waits for a limit is parked, and remembers its place in the queue once it is claimed"
)
async def _(bench: Bench) -> None:
    fence = await bench.running()
    wait = c.Wait(MarkKind.RATE, "api", delay=0.05, lane=2)
    equal(await bench.park(fence, wait), RunState.WAITING, "the run's state")
    await bench.pass_time(0.1)
    claimed = await bench.claimed(run_id=fence.run_id)
    waited = claimed[0].row.waited
    equal(waited and (waited.key, waited.lane), ("api", 2), "the run's last wait")


@LIMITS.guarantee(
    "places of runs that are gone are dealt anew, so that a limit never stands idle beside a queue"
)
async def _(bench: Bench) -> None:
    limit = _limit(bench, interval=0.05)
    name = limit.name
    fences = [await bench.running() for _ in range(3)]
    await _look_up(bench, limit)
    for place, fence in enumerate(fences):
        wait = c.Wait(MarkKind.RATE, name, delay=60.0 * (place + 1), lane=2)
        await bench.do(c.EndAttempt(fence, AttemptOutcome.WAITED, RunState.WAITING, wait=wait))
    await bench.batch(*[c.CountLookUp(limit)] * 600)  # Simulate 600 earlier slots in the queue.
    await bench.do(c.CancelRun(fences[0].run_id))
    await bench.pass_time(0.2)
    accepted(await bench.do(c.DealPlaces(name)), c.Done)
    due = [(await bench.run(fence.run_id)).due_at - bench.store.clock.wall() for fence in fences[1:]]
    expect(due[0] < due[1] < 1, f"the queued runs are due in {due} s")


@LIMITS.guarantee("an operator's pause stops every process, and only a resume ends it", shared=True)
async def _(bench: Bench) -> None:
    if not can_pause(bench.store):
        return
    limit, fence, other = _limit(bench, 0.0), await bench.running(), await bench.other()
    await other.apply([c.KeepLimit(limit.name)])
    expect(limit.name in [row.name for row in await other.limits()], "a declared destination is not stored")
    await bench.start(fence, "earlier", limit=limit)  # The store may now have cached the rate limit.
    await other.apply([c.PauseLimit(limit.name, "ann")])
    for command in (c.NoteOutage(limit.name, down=False), c.ForgetLimit(limit.name, -math.inf)):
        await other.apply([command])
        for request in (bench.start_of(fence, limit=limit), c.CountLookUp(limit)):
            expect(_turn(await bench.do(request)).stopped, f"the pause is gone after {command}")
    await other.apply([c.PauseLimit(limit.name, None), c.DealPlaces(limit.name, resumed=True)])
    await bench.start(fence, limit=limit)


@LIMITS.guarantee("an outage admits one probe after each pause, and all requests once it has ended")
async def _(bench: Bench) -> None:
    if not can_pause(bench.store):
        return
    limit = _limit(bench, 0.0)
    await bench.do(c.NoteOutage(limit.name, down=True, probe_in=0.05))
    await bench.pass_time(0.1)
    # No time in the row delays a request now, so a shortcut past the rules would admit both.
    fence = await bench.running()
    first, second = await bench.batch(*(bench.start_of(fence, key, limit=limit) for key in "ab"))
    expect(accepted(first, c.EffectStored).probe and _turn(second).stopped, "the first request is no probe")
    await bench.do(c.NoteOutage(limit.name, down=False))
    equal(await bench.do(c.CountLookUp(limit)), c.Done(), "a look-up after the outage")


@LIMITS.guarantee("neither a resume nor the end of an outage shortens a pause that the destination asked for")
async def _(bench: Bench) -> None:
    if not can_pause(bench.store):
        return
    name = _limit(bench).name
    stops: list[c.Command] = [c.PauseLimit(name, "ann"), c.SlowDownAll(name, 60.0), c.PauseLimit(name, None)]
    for command in (*stops, c.NoteOutage(name, down=True), c.NoteOutage(name, down=False)):
        accepted(await bench.do(command), c.Done)
    delay = _turn(await bench.do(c.CountLookUp(c.Limit(name)))).delay
    expect(delay < 61, f"after a requested pause of 60 s a look-up waits for {delay} s")  # noqa: PLR2004


@LIMITS.guarantee("a resume wakes the runs that parked before it, in its batch or after it")
async def _(bench: Bench) -> None:
    if not can_pause(bench.store):
        return
    name = _limit(bench).name
    wait = c.Wait(MarkKind.RATE, name, delay=3600.0, lane=2, stopped=True)
    fences = {when: await bench.running() for when in ("before", "with", "after")}
    await bench.do(c.PauseLimit(name, "ann"))
    equal(await bench.park(fences["before"], wait), RunState.WAITING, "the run's state during the pause")
    parks = bench.end_of(fences["with"], RunState.WAITING, AttemptOutcome.WAITED, wait=wait)
    await bench.batch(parks, c.PauseLimit(name, None), c.DealPlaces(name, resumed=True))
    await bench.park(fences["after"], wait)
    for when, fence in fences.items():
        due = (await bench.run(fence.run_id)).due_at - bench.store.clock.wall()
        expect(due < 1, f"a run that parked {when} the resume is due in {due} s")
