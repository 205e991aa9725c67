"""Guarantees about waiting runs and the marks that record their timers, signals and deadlines."""

from __future__ import annotations

from typing import Any

from effectlog._base.model import UNFIT_SIGNAL, AttemptOutcome, ErrorInfo, MarkKind, Policy, RunState
from effectlog._base.stored_phrases import ABOUT_SIGNAL
from effectlog.store import commands as c
from effectlog.store.rows import MarkRow
from effectlog.testing.conformance.bench import Bench, Topic, accepted, equal

WAITS = Topic("waits")

_SIGNAL = c.Wait(MarkKind.SIGNAL, "paid")


async def _mark(bench: Bench, fence: c.Fence, kind: MarkKind, key: str, **fields: Any) -> MarkRow:
    outcome = await bench.do(c.Mark(fence.run_id, kind, key, fence=fence, **fields))
    return accepted(outcome, c.MarkStored).mark


async def _sleep(bench: Bench, fence: c.Fence, seconds: float, key: str = "nap") -> RunState:
    await _mark(bench, fence, MarkKind.TIMER, key, delay=seconds)
    return await bench.park(fence, c.Wait(MarkKind.TIMER, key))


def _send(run_id: str, value: bytes = b"1", key: str = "paid") -> c.Mark:
    return c.Mark(run_id, MarkKind.SIGNAL, key, value=value, by="webhook", evidence="evt_1")


@WAITS.guarantee("a parked run has no owner, and is claimed once its time has come")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    equal(await _sleep(bench, fence, bench.deadline()), RunState.WAITING, "the run's state")
    row = await bench.run(fence.run_id)
    equal((row.state, row.owner, row.lease_expires), (RunState.WAITING, None, 0.0), "state, owner and lease")
    equal(row.waiting and (row.waiting.kind, row.waiting.key), (MarkKind.TIMER, "nap"), "the run's wait")
    equal(row.waiting and row.waiting.until, row.due_at, "the end of the wait")
    equal(await bench.claim(), [], "the runs claimed before the due time")
    await bench.pass_deadline()
    equal(await bench.claim(), [fence.run_id], "the runs claimed after the due time")
    equal((await bench.run(fence.run_id)).waiting, None, "the run's wait after it was claimed")


@WAITS.guarantee("a waiting run that is not due is not claimed by its id either")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await _sleep(bench, fence, 60.0)
    equal(await bench.claim(run_id=fence.run_id), [], "the runs claimed by id")


@WAITS.guarantee("a timer that is asked for again keeps its end")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    first = await _mark(bench, fence, MarkKind.TIMER, "nap", delay=60.0)
    again = await _mark(bench, fence, MarkKind.TIMER, "nap", delay=5.0)
    equal(again, first, "the timer")
    equal((await bench.stored(fence.run_id)).marks, [first], "the marks of the run")


@WAITS.guarantee("a signal wakes the run that waits for it, and is there at its next attempt")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    equal(await bench.park(fence, _SIGNAL), RunState.WAITING, "the run's state")
    sent = accepted(await bench.do(_send(fence.run_id)), c.MarkStored)
    equal(sent.state, RunState.PENDING, "the run state returned to the sender")
    claimed = await bench.claimed("task")
    (mark,) = claimed[0].marks
    equal((mark.key, mark.value, mark.by, mark.evidence), ("paid", b"1", "webhook", "evt_1"), "the mark")


@WAITS.guarantee("a signal that came before the run is parked lets it go on at once")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.do(_send(fence.run_id))
    equal(await bench.park(fence, _SIGNAL), RunState.PENDING, "the run's state")
    equal(await bench.claim(), [fence.run_id], "the runs claimed")


@WAITS.guarantee("a signal sent in the batch of the park is not missed")
async def _(bench: Bench) -> None:
    for sent_first in (True, False):
        fence = await bench.running()
        park = bench.end_of(fence, RunState.WAITING, AttemptOutcome.WAITED, wait=_SIGNAL)
        both = (_send(fence.run_id), park)
        await bench.batch(*(both if sent_first else reversed(both)))
        equal(await bench.state(fence.run_id), RunState.PENDING, f"run state, sent first: {sent_first}")


@WAITS.guarantee("a signal that came before the first attempt is there in it")
async def _(bench: Bench) -> None:
    run_id = await bench.create()
    await bench.do(_send(run_id))
    claimed = await bench.claimed("task")
    equal([mark.key for mark in claimed[0].marks], ["paid"], "the run's marks")


@WAITS.guarantee("a signal that nobody waits for wakes nobody")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await _sleep(bench, fence, 60.0, key="paid")
    await bench.do(_send(fence.run_id))
    await bench.do(_send(fence.run_id, key="other"))
    equal(await bench.state(fence.run_id), RunState.WAITING, "the state of a run that sleeps")


@WAITS.guarantee("of two signals the first stays: the same is accepted again, another is refused with it")
async def _(bench: Bench) -> None:
    run_id = await bench.create()
    first = accepted(await bench.do(_send(run_id)), c.MarkStored).mark
    equal(accepted(await bench.do(_send(run_id)), c.MarkStored).mark, first, "the mark")
    refused = await bench.refuses(_send(run_id, b"2"), c.Refusal.CONFLICT)
    equal(refused.mark, first, "the mark that the refusal shows")


@WAITS.guarantee("a signal that its run could not take makes room for another until the run is retried")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.do(_send(fence.run_id))
    await bench.do(_send(fence.run_id, key="other"))
    error = ErrorInfo(UNFIT_SIGNAL, f"{ABOUT_SIGNAL.format(key='paid')}can't be taken")
    await bench.end(fence, RunState.FAILED, AttemptOutcome.ERROR, error=error)
    await bench.refuses(_send(fence.run_id, b"2", key="other"), c.Refusal.CONFLICT)
    for outcome in await bench.batch(_send(fence.run_id, b"2"), _send(fence.run_id, b"3")):
        accepted(outcome, c.MarkStored)
    await bench.do(c.RetryRun(fence.run_id))
    await bench.refuses(_send(fence.run_id, b"4"), c.Refusal.CONFLICT)
    claimed = await bench.claimed("task")
    values = {mark.key: mark.value for mark in claimed[0].marks}
    equal(values, {"paid": b"3", "other": b"1"}, "the run's signals")


@WAITS.guarantee("a run that has succeeded takes no signal but one that it has")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.do(_send(fence.run_id))
    await bench.end(fence)
    accepted(await bench.do(_send(fence.run_id)), c.MarkStored)
    await bench.refuses(_send(fence.run_id, key="late"), c.Refusal.WRONG_STATE)
    await bench.refuses(_send("no such run"), c.Refusal.NOT_FOUND)


@WAITS.guarantee("a failed run keeps a signal for its retry")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.end(fence, RunState.FAILED)
    await bench.do(_send(fence.run_id))
    await bench.do(c.RetryRun(fence.run_id))
    claimed = await bench.claimed("task")
    equal([mark.key for mark in claimed[0].marks], ["paid"], "the run's marks")


@WAITS.guarantee("a deadline is recorded as passed only after it, and then stands")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    over = c.Mark(fence.run_id, MarkKind.OVER, "day", signal="paid", fence=fence)
    await _mark(bench, fence, MarkKind.TIMER, "day", delay=bench.deadline())
    await bench.refuses(over, c.Refusal.EARLY)
    wait = c.Wait(MarkKind.SIGNAL, "paid", deadline="day")
    equal(await bench.park(fence, wait), RunState.WAITING, "the run's state")
    await bench.pass_deadline()
    await bench.do(_send(fence.run_id))
    again = await bench.take(fence.run_id)
    mark = await _mark(bench, again, MarkKind.OVER, "day", signal="paid")
    equal(mark.kind, MarkKind.OVER, "the mark of a deadline before a late signal")


@WAITS.guarantee("a deadline is not recorded as passed where the signal came in time")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await _mark(bench, fence, MarkKind.TIMER, "day", delay=bench.deadline())
    await bench.do(_send(fence.run_id))
    await bench.pass_deadline()
    over = c.Mark(fence.run_id, MarkKind.OVER, "day", signal="paid", fence=fence)
    refused = await bench.refuses(over, c.Refusal.CHANGED)
    equal(refused.mark and refused.mark.value, b"1", "the returned signal")


@WAITS.guarantee("an attempt that lost its run records no mark and parks nothing")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.find_abandoned(fence)
    fact = c.Mark(fence.run_id, MarkKind.FACT, "id", value=b"1", fence=fence)
    await bench.refuses(fact, c.Refusal.NOT_OWNER)
    park = bench.end_of(fence, RunState.WAITING, AttemptOutcome.WAITED, wait=_SIGNAL)
    await bench.refuses(park, c.Refusal.NOT_OWNER)
    equal((await bench.stored(fence.run_id)).marks, [], "the marks of the run")


@WAITS.guarantee("a run is not parked over an effect that waits for a decision")
async def _(bench: Bench) -> None:
    fence = await bench.started(policy=Policy.HOLD)
    equal(await bench.park(fence, _SIGNAL), RunState.HELD, "the run's state")


@WAITS.guarantee("a run that waits to ask about a doubt again goes on at its time, or with the answer")
async def _(bench: Bench) -> None:
    for answered in (False, True):
        fence = await bench.started(policy=Policy.LOOK_UP)
        wait = c.Wait(MarkKind.DOUBT, "charge", delay=60.0 if answered else bench.deadline())
        equal(await bench.park(fence, wait), RunState.WAITING, "the run's state")
        if answered:
            settled = c.SettleEffect(fence.run_id, "charge", applied=True, by="webhook", result=b"1")
            accepted(await bench.do(settled), c.EffectStored)
        else:
            equal(await bench.claim(), [], "the runs claimed before the due time")
            await bench.pass_deadline()
        equal(await bench.claim(), [fence.run_id], f"the runs claimed, answered: {answered}")


@WAITS.guarantee("a held doubt is put back to be looked up again, and one that is being executed is not")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    effect = await bench.start(fence, policy=Policy.LOOK_UP)
    again = c.LookAgain(fence.run_id, effect.key, effect.version)
    await bench.refuses(again, c.Refusal.WRONG_STATE)
    await bench.end(fence, RunState.HELD, AttemptOutcome.HELD, holds=(effect.key,))
    await bench.refuses(again, c.Refusal.CHANGED)
    (held,) = (await bench.stored(fence.run_id)).effects
    again = c.LookAgain(fence.run_id, held.key, held.version)
    equal(accepted(await bench.do(again), c.EffectStored).effect.policy, Policy.LOOK_UP, "the policy")
    equal(await bench.state(fence.run_id), RunState.PENDING, "the run's state")
    equal(len((await bench.stored(fence.run_id)).marks), 1, "the marks of the run")


@WAITS.guarantee("parking counts as no error, and forgets earlier ones where something new was recorded")
async def _(bench: Bench) -> None:
    for got_on, errors in ((False, 1), (True, 0)):
        fence = await bench.running()
        await bench.end(fence, RunState.PENDING)
        fence = await bench.take(fence.run_id)
        await bench.park(fence, _SIGNAL, got_on=got_on)
        equal((await bench.run(fence.run_id)).errors, errors, f"the error count with got_on={got_on}")


@WAITS.guarantee("a waiting run is cancelled at once, and not retried")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.park(fence, _SIGNAL)
    await bench.refuses(c.RetryRun(fence.run_id), c.Refusal.WRONG_STATE)
    cancelled = accepted(await bench.do(c.CancelRun(fence.run_id)), c.RunMoved)
    equal(cancelled.state, RunState.CANCELLED, "the run's state")
    equal((await bench.run(fence.run_id)).waiting, None, "the run's wait")


@WAITS.guarantee("a purge takes the marks along")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.do(_send(fence.run_id))
    await bench.end(fence)
    await bench.do(c.Purge(0.0, (RunState.SUCCEEDED,), 10, run_ids=(fence.run_id,)))
    equal(await bench.store.get(fence.run_id), None, "the run")
    await bench.refuses(_send(fence.run_id), c.Refusal.NOT_FOUND)
