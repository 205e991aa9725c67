"""Checks that a request needs its approval, and that an approval covers no other operation."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from effectlog.model import AttemptOutcome, MarkKind, RunState
from effectlog.store import commands as c
from effectlog.store.protocol import ListsQuestions
from effectlog.store.rows import Question
from effectlog.store.rules.questions import id_of, verdict_of
from effectlog.testing.conformance.expectations import accepted, equal, expect_refused
from effectlog.testing.conformance.guarantee import Topic

if TYPE_CHECKING:
    from effectlog.store.rows import MarkRow
    from effectlog.testing.conformance.scratch import Bench

topic = Topic("approvals")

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


@topic.guarantee(
    "an effect that needs an approval does not start without one, whatever the caller's code says"
)
async def _(bench: Bench) -> None:
    fence = await bench.running()
    expect_refused(await _start(bench, fence), c.Refusal.UNAPPROVED)
    await _ask(bench, fence)
    for question in (_PAY, None):
        expect_refused(await _start(bench, fence, question), c.Refusal.UNAPPROVED)
    equal((await bench.stored(fence.run_id)).effects, [], "the run's effects")


@topic.guarantee("a question holds its run, and the approval lets it go on and start just that effect")
async def _(bench: Bench) -> None:
    run_id = await _asked(bench)
    equal(await bench.claim(), [], "the runs claimed before the answer")
    answered = accepted(await bench.do(_answer(run_id)), c.MarkStored)
    equal(answered.state, RunState.PENDING, "the run state returned for the answer")
    claimed = accepted(await bench.do(bench.claim_of("task")), c.Claimed)
    equal({mark.kind for mark in claimed.runs[0].marks}, {MarkKind.QUESTION, MarkKind.ANSWER}, "run marks")
    fence = c.Fence(run_id, claimed.runs[0].row.attempt)
    for other in ({"cents": "2999"}, {"cents": "1999", "currency": "USD"}, {}):
        expect_refused(await _start(bench, fence, replace(_PAY, fingerprints=other)), c.Refusal.UNAPPROVED)
    for changed in (replace(_PAY, effect="refund"), replace(_PAY, contract="bank (account b)"), None):
        expect_refused(await _start(bench, fence, changed), c.Refusal.UNAPPROVED)
    equal(await bench.do(c.Ask(fence, "charge", _PAY)), c.Done(), "the outcome of asking again")
    accepted(await _start(bench, fence), c.EffectStored)


@topic.guarantee("an approval covers later requests of its operation until the run ends, and none after that")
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
    expect_refused(await bench.do(bench.start_of(fence, seen=seen, question=_PAY)), c.Refusal.UNAPPROVED)
    equal((await _ask(bench, fence)).key, "2:charge", "the question asked after the retry")


@topic.guarantee("of two answers the first stays, and the other is told who gave it")
async def _(bench: Bench) -> None:
    run_id = await _asked(bench)
    first = accepted(await bench.do(_answer(run_id)), c.MarkStored).mark
    equal(accepted(await bench.do(_answer(run_id)), c.MarkStored).mark, first, "the same answer again")
    for other in (_answer(run_id, approved=False), _answer(run_id, by="bob")):
        refused = await bench.do(other)
        expect_refused(refused, c.Refusal.CONFLICT)
        equal(isinstance(refused, c.Refused) and refused.mark, first, "the answer that the refusal shows")


@topic.guarantee("an answer that came while its attempt was ending is not missed")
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
        state = (await bench.run(fence.run_id)).state
        equal(state, RunState.PENDING, f"the run's state, answered first: {answered_first}")


@topic.guarantee("one answer of several lets the run go on")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    for key in ("charge", "other"):
        await _ask(bench, fence, key)
    equal(await _hold(bench, fence, "charge", "other"), RunState.HELD, "the run's state")
    await bench.do(_answer(fence.run_id, "other"))
    equal((await bench.run(fence.run_id)).state, RunState.PENDING, "the run's state after one answer")


@topic.guarantee("a rejection is final, also after a retry")
async def _(bench: Bench) -> None:
    run_id = await _asked(bench)
    no = accepted(await bench.do(_answer(run_id, approved=False, reason="wrong IBAN")), c.MarkStored).mark
    for _ in range(2):
        fence = await bench.take(run_id)
        refused = await bench.do(c.Ask(fence, "charge", _PAY))
        expect_refused(refused, c.Refusal.REJECTED)
        equal(isinstance(refused, c.Refused) and refused.mark, no, "the answer that the refusal shows")
        expect_refused(await _start(bench, fence), c.Refusal.UNAPPROVED)
        await bench.end(fence, RunState.FAILED)
        await bench.do(c.RetryRun(run_id))


@topic.guarantee("a question that nobody answers in time wakes its run, and is rejected for good")
async def _(bench: Bench) -> None:
    run_id = await _asked(bench, within=0.3)
    equal(await bench.claim(), [], "the runs claimed before the due time")
    await bench.pass_time(0.4)
    expect_refused(await bench.do(_answer(run_id)), c.Refusal.LATE)
    equal(await bench.claim(), [run_id], "the runs claimed after the due time")
    fence = c.Fence(run_id, (await bench.run(run_id)).attempt)
    refused = await bench.do(c.Ask(fence, "charge", _PAY))
    expect_refused(refused, c.Refusal.REJECTED)
    answer = refused.mark if isinstance(refused, c.Refused) else None
    equal(answer is not None and verdict_of(answer).expired, True, "whether the question expired")


@topic.guarantee("an approval that was not used in time is void, and a person is asked anew")
async def _(bench: Bench) -> None:
    run_id = await _asked(bench, within=0.3)
    await bench.do(_answer(run_id))
    await bench.pass_time(0.4)
    fence = await bench.take(run_id)
    expect_refused(await _start(bench, fence), c.Refusal.UNAPPROVED)
    again = await _ask(bench, fence, fingerprints={"cents": "2999"})
    equal(again.key, "2:charge", "the new question")
    expect_refused(await bench.do(_answer(run_id)), c.Refusal.CHANGED)
    accepted(await bench.do(_answer(run_id, question=id_of(again))), c.MarkStored)


@topic.guarantee("a run that has ended takes no answer, and what was answered before is void after its retry")
async def _(bench: Bench) -> None:
    run_id = await _asked(bench)
    await bench.do(c.CancelRun(run_id))
    expect_refused(await bench.do(_answer(run_id)), c.Refusal.WRONG_STATE)
    await bench.do(c.RetryRun(run_id))
    expect_refused(await bench.do(_answer(run_id)), c.Refusal.NOT_ASKED)
    expect_refused(await bench.do(_answer(run_id, "other")), c.Refusal.NOT_ASKED)
    expect_refused(await bench.do(_answer("no such run")), c.Refusal.NOT_FOUND)
    fence = await bench.take(run_id)
    again = await _ask(bench, fence)
    await bench.do(_answer(run_id, question=id_of(again)))
    await bench.do(c.CancelRun(run_id, force=True))
    await bench.do(c.RetryRun(run_id))
    expect_refused(await _start(bench, await bench.take(run_id)), c.Refusal.UNAPPROVED)


@topic.guarantee("an open question about another call is no question about this one")
async def _(bench: Bench) -> None:
    run_id = await _asked(bench)
    await bench.do(_answer(run_id))
    fence = await bench.take(run_id)
    other = replace(_PAY, fingerprints={"cents": "2999"})
    expect_refused(await bench.do(c.Ask(fence, "charge", other)), c.Refusal.CONFLICT)


@topic.guarantee("an attempt that lost its run asks nothing")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.find_abandoned(fence)
    expect_refused(await bench.do(c.Ask(fence, "charge", _PAY)), c.Refusal.NOT_OWNER)
    equal((await bench.stored(fence.run_id)).marks, [], "the marks of the run")


@topic.guarantee("what is asked over all runs is found until it is answered or its run has ended")
async def _(bench: Bench) -> None:
    store = bench.store
    if not isinstance(store, ListsQuestions):
        return
    answered, cancelled, open_still = [await _asked(bench) for _ in range(3)]
    await bench.do(_answer(answered))
    await bench.do(c.CancelRun(cancelled))
    found = [mark.run_id for mark in await store.questions() if mark.run_id.startswith(bench.prefix)]
    equal(found, [open_still], "the runs with open questions")
