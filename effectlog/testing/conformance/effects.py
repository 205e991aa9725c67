"""Guarantees about requests, their outcomes, and effects in doubt."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from effectlog._base.model import UNFIT_ANSWER, AttemptOutcome, EffectState, ErrorInfo, Policy, RunState
from effectlog.store import commands as c
from effectlog.store.rows import RequestClock
from effectlog.testing.conformance.bench import Bench, Topic, accepted, equal, expect

_COMPLETED, _NOT_APPLIED = c.RequestOutcome.COMPLETED, c.RequestOutcome.NOT_APPLIED
_FINAL, _UNKNOWN = c.RequestOutcome.FINAL, c.RequestOutcome.UNKNOWN
_DECLINED = ErrorInfo("CardDeclined", "no funds", "Traceback …")


async def _in_doubt(bench: Bench, policy: Policy = Policy.RESEND) -> c.Fence:
    """Create a running attempt that has an effect in doubt and no request in flight."""
    fence = await bench.started(policy=policy)
    await bench.finish(fence, _UNKNOWN)
    return fence


EFFECTS = Topic("effects")
"""Checks how requests and outcomes are recorded while the attempt owns the run."""


@EFFECTS.guarantee("a started record holds what the request was made with")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    clock = RequestClock(1_700_000_000.25, 12.5, "boot-1")
    command = bench.start_of(
        fence, "k 'ü\" 1", policy=Policy.LOOK_UP, generation=2, clock=clock, destination="bank"
    )
    returned = accepted(await bench.do(command), c.EffectStored).effect
    effect = await bench.effect(fence.run_id, "k 'ü\" 1")
    equal(returned, effect, "the returned effect")
    equal((effect.state, effect.policy), (EffectState.STARTED, Policy.LOOK_UP), "state and policy")
    equal(effect.operation_id, command.operation_id, "the operation id")
    equal((effect.name, effect.fingerprints), (command.name, {"n": "1"}), "name and fingerprints")
    equal((effect.first_request, effect.destination), (clock, "bank"), "first request and destination")
    equal((effect.generation, effect.attempt, effect.executing), (2, 1, (1,)), "generation and attempts")
    equal((effect.requests, effect.open_requests), (1, 1), "requests and open requests")


@EFFECTS.guarantee("an outcome is stored byte by byte, and grows the version")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    started = await bench.start(fence)
    stored = await bench.finish(fence, result=bytes(range(256)))
    effect = await bench.effect(fence.run_id)
    equal((effect.state, effect.result), (EffectState.COMPLETED, bytes(range(256))), "state and result")
    expect(effect.version > started.version, "the effect's version did not increase")
    equal((stored.effect.version, stored.late), (effect.version, False), "version and late flag")
    equal((effect.executing, effect.open_requests), ((), 0), "executing attempts and open requests")
    expect(effect.finished_at is not None, "the effect has no finished_at")


@EFFECTS.guarantee("a request is not started on a row that its caller has not seen")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    started = await bench.start(fence)
    await bench.finish(fence, _UNKNOWN)
    for seen in (0, started.version, started.version + 5):
        refused = await bench.refuses(bench.start_of(fence, seen=seen), c.Refusal.CHANGED)
        expect(refused.effect is not None, "the refusal does not include the stored effect")
    equal((await bench.effect(fence.run_id)).requests, 1, "the number of requests")


@EFFECTS.guarantee("a request is not started on a row that is not there")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.refuses(bench.start_of(fence, seen=1), c.Refusal.CHANGED)


@EFFECTS.guarantee("a completed effect is never requested again")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    seen = (await bench.finish(fence, result=b"7")).effect.version
    refused = await bench.refuses(bench.start_of(fence, seen=seen), c.Refusal.CHANGED)
    equal(refused.effect and refused.effect.result, b"7", "the result shown with the refusal")
    effect = await bench.effect(fence.run_id)
    equal((effect.requests, effect.state), (1, EffectState.COMPLETED), "requests and state")


@EFFECTS.guarantee("a completed result never changes")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    await bench.finish(fence, result=b"first")
    await bench.finish(fence, result=b"second")
    await bench.finish(fence, _FINAL, error=_DECLINED)
    await bench.finish(fence, _NOT_APPLIED)
    await bench.refuses(bench.settle_of(fence.run_id, applied=False), c.Refusal.NOT_IN_DOUBT)
    effect = await bench.effect(fence.run_id)
    equal((effect.state, effect.result), (EffectState.COMPLETED, b"first"), "state and result")


@EFFECTS.guarantee("an outcome told twice changes nothing")
async def _(bench: Bench) -> None:
    for number, outcome in enumerate(c.RequestOutcome):
        fence = await bench.started(key=str(number))
        first = await bench.finish(fence, outcome, key=str(number))
        again = await bench.finish(fence, outcome, key=str(number))
        equal(again.late, False, f"whether a repeated '{outcome}' counts as late")
        equal(again.effect, first.effect, f"the effect after a repeated '{outcome}'")


@EFFECTS.guarantee("a result that could not be encoded completes its effect")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    seen = (await bench.finish(fence, result_error="a socket at $.conn")).effect.version
    effect = await bench.effect(fence.run_id)
    equal(effect.state, EffectState.COMPLETED, "the effect's state")
    equal((effect.result, effect.result_error), (None, "a socket at $.conn"), "result and result_error")
    await bench.refuses(bench.start_of(fence, seen=seen), c.Refusal.CHANGED)
    await bench.refuses(bench.settle_of(fence.run_id, applied=False), c.Refusal.NOT_IN_DOUBT)
    supplied = await bench.settle(fence.run_id, applied=True, result=b"7")
    value = (supplied.result, supplied.result_error)
    equal(value, (b"7", None), "result and result_error after a value was supplied")


@EFFECTS.guarantee("a request that was announced and never made is not counted")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    effect = (await bench.finish(fence, c.RequestOutcome.NOT_MADE)).effect
    counts = (effect.requests, effect.open_requests, effect.unsettled)
    equal(counts, (0, 0, False), "the effect's counts before any request")
    await bench.start(fence, seen=effect.version)
    await bench.finish(fence, _UNKNOWN)
    effect = await bench.effect(fence.run_id)
    await bench.start(fence, seen=effect.version)
    await bench.finish(fence, c.RequestOutcome.NOT_MADE)
    effect = await bench.effect(fence.run_id)
    counts = (effect.requests, effect.open_requests, effect.unsettled)
    equal(counts, (1, 1, True), "the effect's counts with an earlier request in doubt")


@EFFECTS.guarantee("a request that did nothing may be made again, and the horizon begins anew")
async def _(bench: Bench) -> None:
    fence = await bench.started(clock=RequestClock(100.0, 1.0, "boot"))
    effect = (await bench.finish(fence, _NOT_APPLIED, error=_DECLINED)).effect
    equal((effect.state, effect.final), (EffectState.FAILED, False), "state, and whether it is final")
    equal((effect.error, effect.open_requests), (_DECLINED, 0), "error and open requests")
    clock = RequestClock(200.0, 2.0, "boot")
    await bench.start(fence, clock=clock)
    again = await bench.effect(fence.run_id)
    equal(again.first_request, clock, "the first request that may have been applied")
    equal((again.requests, again.open_requests, again.error), (2, 1, None), "requests, open requests, error")


@EFFECTS.guarantee(
    "an effect with an earlier request without outcome stays in doubt, with that request's time"
)
async def _(bench: Bench) -> None:
    fence = await bench.started(clock=RequestClock(100.0, 1.0, "boot"))
    await bench.finish(fence, _UNKNOWN)
    await bench.start(fence, clock=RequestClock(200.0, 2.0, "boot"))
    await bench.finish(fence, _NOT_APPLIED, error=_DECLINED)
    effect = await bench.effect(fence.run_id)
    equal((effect.state, effect.open_requests), (EffectState.STARTED, 1), "state and open requests")
    equal(effect.first_request, RequestClock(100.0, 1.0, "boot"), "the first request without outcome")


@EFFECTS.guarantee("a definite failure asks for a new operation only where no request is open")
async def _(bench: Bench) -> None:
    fence = await bench.started("clean")
    effect = (await bench.finish(fence, _NOT_APPLIED, key="clean", new_operation=True)).effect
    equal(effect.generation, 1, "the generation after a definite failure")
    await bench.start(fence, "doubtful")
    await bench.finish(fence, _UNKNOWN, key="doubtful")
    await bench.start(fence, "doubtful")
    effect = (await bench.finish(fence, _NOT_APPLIED, key="doubtful", new_operation=True)).effect
    equal(effect.generation, 0, "the generation while a request is open")


@EFFECTS.guarantee("a final failure is never requested again")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    seen = (await bench.finish(fence, _FINAL, error=_DECLINED)).effect.version
    effect = await bench.effect(fence.run_id)
    failure = (effect.state, effect.final, effect.error)
    equal(failure, (EffectState.FAILED, True, _DECLINED), "state, final, error")
    await bench.refuses(bench.start_of(fence, seen=seen), c.Refusal.CHANGED)


@EFFECTS.guarantee("a final failure does not hide that an earlier request had no outcome")
async def _(bench: Bench) -> None:
    fence = await _in_doubt(bench)
    await bench.start(fence)
    effect = (await bench.finish(fence, _FINAL, error=_DECLINED)).effect
    equal((effect.state, effect.final), (EffectState.FAILED, True), "state, and whether it is final")
    expect(effect.evidence, "the evidence omits that an earlier request had no outcome")


@EFFECTS.guarantee("an unknown outcome leaves the effect in doubt, and a value that comes after it counts")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    effect = (await bench.finish(fence, _UNKNOWN, error=_DECLINED)).effect
    equal((effect.state, effect.open_requests), (EffectState.STARTED, 1), "state and open requests")
    equal((effect.executing, effect.error), ((), _DECLINED), "executing attempts and error")
    effect = (await bench.finish(fence, result=b"7")).effect
    equal((effect.state, effect.result), (EffectState.COMPLETED, b"7"), "state and result")


@EFFECTS.guarantee("an outcome after which nothing may be sent again holds the run, whatever the policy")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    effect = (await bench.finish(fence, _UNKNOWN, hold=True)).effect
    equal((effect.state, effect.policy), (EffectState.STARTED, Policy.HOLD), "state and policy")
    await bench.end(fence, RunState.FAILED)
    equal(await bench.state(fence.run_id), RunState.HELD, "the run's state")


@EFFECTS.guarantee("no effect starts in a run that was asked to cancel")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    await bench.do(c.CancelRun(fence.run_id))
    await bench.refuses(bench.start_of(fence, "next"), c.Refusal.CANCELLING)
    effect = (await bench.finish(fence, result=b"7")).effect
    equal(effect.result, b"7", "the outcome of the request that was under way")


@EFFECTS.guarantee("one completed record and the next started record share a batch")
async def _(bench: Bench) -> None:
    fence = await bench.started("first")
    finished, started = await bench.batch(
        bench.finish_of(fence, key="first"), bench.start_of(fence, "second")
    )
    equal(accepted(finished, c.EffectStored).effect.state, EffectState.COMPLETED, "the first effect")
    equal(accepted(started, c.EffectStored).effect.state, EffectState.STARTED, "the second effect")


@EFFECTS.guarantee("an outcome of an unknown run or effect is refused")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.refuses(bench.finish_of(fence), c.Refusal.NOT_FOUND)
    await bench.refuses(bench.finish_of(c.Fence("no such run", 1)), c.Refusal.NOT_FOUND)


@EFFECTS.guarantee("effects of one run do not touch each other")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.batch(*(bench.start_of(fence, key) for key in ("a", "b", "c")))
    await bench.batch(
        bench.finish_of(fence, key="a", result=b"1"), bench.finish_of(fence, _NOT_APPLIED, key="b")
    )
    states = {effect.key: effect.state for effect in (await bench.stored(fence.run_id)).effects}
    wanted = {"a": EffectState.COMPLETED, "b": EffectState.FAILED, "c": EffectState.STARTED}
    equal(states, wanted, "the journal")
    equal(await bench.state(fence.run_id), RunState.RUNNING, "the run's state")


EVIDENCE = Topic("evidence")
"""Checks that a former owner's late outcomes are kept, and used only when that is safe."""


async def _superseded(bench: Bench, **fields: Any) -> tuple[c.Fence, c.Fence]:
    """Make owner ``a`` lose its run during a request, and let owner ``b`` resend the request."""
    late = await bench.started(**fields)
    current = await bench.find_abandoned(late)
    await bench.start(current, **fields)
    return late, current


async def _crashed_in_doubt(bench: Bench, *keys: str) -> c.Fence:
    """Create a run that is held because its attempt crashed with these effects in doubt."""
    fence = await bench.running()
    for key in keys:
        await bench.start(fence, key, policy=Policy.HOLD)
    equal(await bench.crash(fence, state=RunState.FAILED), RunState.HELD, "the state while in doubt")
    return fence


@EVIDENCE.guarantee("a late outcome does not overtake the owner's request, and is kept")
async def _(bench: Bench) -> None:
    late, current = await _superseded(bench)
    stored = await bench.finish(late, result=b"late")
    equal((stored.late, stored.effect.state), (True, EffectState.STARTED), "late flag and state")
    stored = await bench.finish(current, result=b"current")
    effect = await bench.effect(late.run_id)
    equal((effect.state, effect.result), (EffectState.COMPLETED, b"current"), "state and result")
    equal((effect.late_result, effect.late_attempt), (b"late", late.attempt), "the stored late outcome")


@EVIDENCE.guarantee("a late outcome after a completed record is kept as evidence only")
async def _(bench: Bench) -> None:
    late, current = await _superseded(bench)
    await bench.finish(current, result=b"current")
    stored = await bench.finish(late, result=b"late")
    equal((stored.late, stored.effect.result), (True, b"current"), "late flag and result")
    equal(stored.effect.late_result, b"late", "the stored late outcome")


@EVIDENCE.guarantee("a late outcome settles the effect where nobody executes it")
async def _(bench: Bench) -> None:
    late = await bench.started()
    current = await bench.find_abandoned(late)
    seen = (await bench.effect(late.run_id)).version
    stored = await bench.finish(late, result=b"late")
    equal((stored.late, stored.effect.result), (False, b"late"), "late flag and result")
    expect(stored.effect.resolved_by, "resolved_by is not set")
    await bench.refuses(bench.start_of(current, seen=seen), c.Refusal.CHANGED)


@EVIDENCE.guarantee("a late outcome settles the effect when the owner's own request has none")
async def _(bench: Bench) -> None:
    late, current = await _superseded(bench)
    await bench.finish(late, result=b"late")
    effect = (await bench.finish(current, _UNKNOWN)).effect
    equal((effect.state, effect.result), (EffectState.COMPLETED, b"late"), "state and result")


@EVIDENCE.guarantee("a late outcome settles the effect when its owner crashes as well")
async def _(bench: Bench) -> None:
    late, current = await _superseded(bench)
    await bench.finish(late, result=b"late")
    await bench.crash(current, dead="b")
    effect = await bench.effect(late.run_id)
    equal((effect.state, effect.result), (EffectState.COMPLETED, b"late"), "state and result")


@EVIDENCE.guarantee("a late outcome settles the effect when the owner is fenced out by force")
async def _(bench: Bench) -> None:
    for command in (c.CancelRun, c.RetryRun):
        late, _ = await _superseded(bench)
        await bench.finish(late, result=b"late")
        await bench.do(command(late.run_id, force=True))
        result = (await bench.effect(late.run_id)).result
        equal(result, b"late", f"the result after a forced {command.__name__}")


@EVIDENCE.guarantee("an effect known to be applied is not requested again after another request did nothing")
async def _(bench: Bench) -> None:
    late, current = await _superseded(bench)
    await bench.finish(late, result=b"late")
    effect = (await bench.finish(current, _NOT_APPLIED)).effect
    equal((effect.state, effect.result), (EffectState.COMPLETED, b"late"), "state and result")


@EVIDENCE.guarantee("nor after a decision that no request did anything")
async def _(bench: Bench) -> None:
    late = await bench.started()
    current = await bench.find_abandoned(late)
    await bench.settle(late.run_id, applied=False)
    await bench.start(current)
    await bench.finish(late, result=b"late")
    effect = (await bench.finish(current, _NOT_APPLIED)).effect
    equal((effect.state, effect.result), (EffectState.COMPLETED, b"late"), "state and result")


@EVIDENCE.guarantee("a late success corrects a decision that nothing was applied")
async def _(bench: Bench) -> None:
    late = await bench.started()
    await bench.crash(late)
    await bench.settle(late.run_id, applied=False, by="ann")
    effect = (await bench.finish(late, result=b"late")).effect
    equal((effect.state, effect.result), (EffectState.COMPLETED, b"late"), "state and result")
    expect(effect.resolved_by != "ann", "resolved_by still names the person whose decision was corrected")
    expect("ann" in (effect.evidence or ""), "the evidence omits the corrected decision")


@EVIDENCE.guarantee("a late outcome lets a held run go on")
async def _(bench: Bench) -> None:
    for outcome in (_COMPLETED, _FINAL):
        fence = await _crashed_in_doubt(bench, "charge")
        await bench.finish(fence, outcome)
        equal(await bench.state(fence.run_id), RunState.PENDING, f"the state after a late '{outcome}'")


@EVIDENCE.guarantee("a late outcome lets a run held by its own attempt go on")
async def _(bench: Bench) -> None:
    late = await bench.started(policy=Policy.HOLD)
    current = await bench.find_abandoned(late)
    await bench.end(current, RunState.HELD, AttemptOutcome.HELD, holds=("charge",))
    await bench.finish(late, result=b"late")
    equal(await bench.state(late.run_id), RunState.PENDING, "the run's state")


@EVIDENCE.guarantee("a held run goes on once one of its effects is no longer in doubt")
async def _(bench: Bench) -> None:
    fence = await _crashed_in_doubt(bench, "first", "second")
    await bench.finish(fence, key="first")
    equal(await bench.state(fence.run_id), RunState.PENDING, "run state with one effect still in doubt")


@EVIDENCE.guarantee("a late outcome on an ended run is recorded and leaves the state")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    await bench.do(c.CancelRun(fence.run_id, force=True))
    effect = (await bench.finish(fence, result=b"late")).effect
    equal((effect.state, effect.result), (EffectState.COMPLETED, b"late"), "state and result")
    equal(await bench.state(fence.run_id), RunState.CANCELLED, "the run's state")


@EVIDENCE.guarantee("a late failure does not end the owner's request")
async def _(bench: Bench) -> None:
    for outcome in (_NOT_APPLIED, _FINAL, _UNKNOWN):
        late, current = await _superseded(bench)
        effect = (await bench.finish(late, outcome)).effect
        equal(effect.state, EffectState.STARTED, f"the state after a late '{outcome}'")
        effect = (await bench.finish(current, result=b"current")).effect
        equal(effect.result, b"current", f"the owner's result after a late '{outcome}'")


@EVIDENCE.guarantee("a late failure does not stand for a later request")
async def _(bench: Bench) -> None:
    for outcome in (_NOT_APPLIED, _FINAL):
        late = await bench.started()
        await bench.release(late)
        await bench.settle(late.run_id, applied=False)
        current = await bench.take(late.run_id, owner="b")
        await bench.start(current)
        effect = (await bench.finish(late, outcome)).effect
        equal(effect.open_requests, 1, f"the open requests after a late '{outcome}'")
        await bench.crash(current, dead="b")
        effect = (await bench.finish(late, outcome)).effect
        equal(effect.state, EffectState.STARTED, f"the state after a late '{outcome}' and a crash")


@EVIDENCE.guarantee("a late failure of the only request settles it")
async def _(bench: Bench) -> None:
    for outcome in (_NOT_APPLIED, _FINAL):
        late = await bench.started()
        await bench.release(late)
        await bench.take(late.run_id, owner="b")
        effect = (await bench.finish(late, outcome)).effect
        equal(effect.state, EffectState.FAILED, f"the state after a late '{outcome}'")
        equal(effect.final, outcome is _FINAL, f"whether it is final after a late '{outcome}'")


@EVIDENCE.guarantee("a late failure told twice counts once")
async def _(bench: Bench) -> None:
    late, current = await _superseded(bench)
    for _ in range(2):
        await bench.finish(late, _NOT_APPLIED)
    await bench.crash(current, dead="b")
    effect = await bench.effect(late.run_id)
    expect(effect.state is EffectState.STARTED, "the owner's open request is treated as resolved")
    expect(effect.open_requests > 0, "no request counts as open")


@EVIDENCE.guarantee("nobody decides against a success that is known already")
async def _(bench: Bench) -> None:
    late, current = await _superseded(bench)
    await bench.finish(late, result=b"late")
    decision = bench.settle_of(late.run_id, applied=False, dead_owners=frozenset({bench.name("b")}))
    await bench.refuses(decision, c.Refusal.NOT_IN_DOUBT)
    await bench.crash(current, dead="b")
    equal((await bench.effect(late.run_id)).result, b"late", "the result after that")


DOUBT = Topic("doubt")
"""Checks when an effect in doubt can be resolved, and the state of its run until then."""


async def _held_run(bench: Bench) -> str:
    fence = await _in_doubt(bench, Policy.HOLD)
    equal(await bench.end(fence, RunState.HELD, AttemptOutcome.HELD), RunState.HELD, "the run's state")
    return fence.run_id


@DOUBT.guarantee("a settled effect keeps its value, who settled it and why")
async def _(bench: Bench) -> None:
    run_id = await _held_run(bench)
    await bench.settle(run_id, applied=True, result=b"7", by="ann", evidence="invoice 12")
    effect = await bench.effect(run_id)
    equal((effect.state, effect.result), (EffectState.COMPLETED, b"7"), "state and result")
    equal((effect.resolved_by, effect.evidence), ("ann", "invoice 12"), "resolved_by and evidence")


@DOUBT.guarantee("an effect settled as not applied may be requested again, and the horizon begins anew")
async def _(bench: Bench) -> None:
    run_id = await _held_run(bench)
    effect = await bench.settle(run_id, applied=False, new_operation=True)
    equal((effect.state, effect.generation), (EffectState.FAILED, 1), "state and generation")
    fence = await bench.take(run_id)
    clock = RequestClock(300.0, 3.0, "boot")
    again = await bench.start(fence, generation=1, clock=clock)
    equal((again.requests, again.open_requests), (2, 1), "requests and open requests")
    equal(again.first_request, clock, "the first request that may have been applied")


@DOUBT.guarantee("an effect is not settled while a live owner executes it")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    for applied in (True, False):
        command = bench.settle_of(fence.run_id, applied=applied)
        refused = await bench.refuses(command, c.Refusal.BEING_EXECUTED)
        expect(refused.effect is not None, "the refusal does not include the stored effect")
    await bench.finish(fence, result=b"7")
    equal((await bench.effect(fence.run_id)).result, b"7", "the result")


@DOUBT.guarantee("an effect is settled where the one who executes it is known to be dead")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    dead = frozenset({bench.name("a")})
    effect = await bench.settle(fence.run_id, applied=True, result=b"7", dead_owners=dead)
    equal(effect.result, b"7", "the result")


@DOUBT.guarantee("what is not in doubt is not settled")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    for key, outcome in (("done", _COMPLETED), ("no", _FINAL)):
        await bench.start(fence, key)
        await bench.finish(fence, outcome, key=key)
        for applied in (True, False):
            command = bench.settle_of(fence.run_id, key, applied=applied)
            refused = await bench.refuses(command, c.Refusal.NOT_IN_DOUBT)
            expect(refused.effect is not None, "the refusal does not include the stored effect")
    await bench.refuses(bench.settle_of(fence.run_id, "none", applied=True), c.Refusal.NOT_FOUND)
    await bench.refuses(bench.settle_of("no such run", applied=True), c.Refusal.NOT_FOUND)


@DOUBT.guarantee("of two decisions the first stands, and the second is told")
async def _(bench: Bench) -> None:
    run_id = await _held_run(bench)
    await bench.settle(run_id, applied=True, result=b"7", by="ann")
    command = bench.settle_of(run_id, applied=False, by="bob")
    refused = await bench.refuses(command, c.Refusal.NOT_IN_DOUBT)
    equal(refused.effect and refused.effect.resolved_by, "ann", "resolved_by in the refusal")


@DOUBT.guarantee("an answer that its run can't take is taken back, and the effect waits for another")
async def _(bench: Bench) -> None:
    run_id = await _held_run(bench)
    answered = await bench.settle(run_id, applied=True, result=b"7", by="ann")
    fence = await bench.take(run_id)
    error = ErrorInfo(UNFIT_ANSWER, "7 is no text")
    stale = c.ReopenEffect(fence, "charge", answered.version - 1, error)
    await bench.refuses(stale, c.Refusal.CHANGED)
    reopen = c.ReopenEffect(fence, "charge", answered.version, error)
    await bench.refuses(replace(reopen, fence=replace(fence, attempt=1)), c.Refusal.NOT_OWNER)
    opened = accepted(await bench.do(reopen), c.EffectStored).effect
    equal(opened, await bench.effect(run_id), "the effect")
    equal((opened.state, opened.result), (EffectState.STARTED, None), "the effect's state and result")
    equal((opened.policy, opened.error), (Policy.HOLD, error), "the effect's policy and error")
    await bench.refuses(reopen, c.Refusal.CHANGED)
    equal(await bench.end(fence), RunState.HELD, "the run's state while the effect is in doubt")
    await bench.settle(run_id, applied=True, result=b'"ch_7"')
    equal(await bench.claim(), [run_id], "the runs claimed after the second resolution")


@DOUBT.guarantee("of what has returned by itself only the value is taken back")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    await bench.finish(fence, result_error="a socket at $.conn")
    seen = (await bench.settle(fence.run_id, applied=True, result=b"7")).version
    error = ErrorInfo(UNFIT_ANSWER, "7 is no text")
    effect = accepted(await bench.do(c.ReopenEffect(fence, "charge", seen, error)), c.EffectStored).effect
    equal((effect.state, effect.result), (EffectState.COMPLETED, None), "the effect's state and result")
    await bench.refuses(bench.settle_of(fence.run_id, applied=False), c.Refusal.NOT_IN_DOUBT)
    await bench.settle(fence.run_id, applied=True, result=b'"ch_7"')


@DOUBT.guarantee("a look-up settles only what it has seen")
async def _(bench: Bench) -> None:
    fence = await _in_doubt(bench, Policy.LOOK_UP)
    version = (await bench.effect(fence.run_id)).version
    stale = bench.settle_of(fence.run_id, applied=False, fence=fence, seen=version - 1)
    await bench.refuses(stale, c.Refusal.CHANGED)
    effect = await bench.settle(fence.run_id, applied=True, fence=fence, seen=version, by="look-up")
    equal((effect.state, effect.resolved_by), (EffectState.COMPLETED, "look-up"), "state and resolved_by")


@DOUBT.guarantee("a request is not started over a decision that its caller has not seen")
async def _(bench: Bench) -> None:
    for applied in (True, False):
        fence = await _in_doubt(bench)
        seen = (await bench.effect(fence.run_id)).version
        settled = await bench.settle(fence.run_id, applied=applied)
        refused = await bench.refuses(bench.start_of(fence, seen=seen), c.Refusal.CHANGED)
        equal(refused.effect, settled, "the effect shown with the refusal")


@DOUBT.guarantee("a run does not end over an effect that waits for a decision")
async def _(bench: Bench) -> None:
    for policy in (Policy.HOLD, Policy.LOOK_UP):
        for state in (RunState.SUCCEEDED, RunState.FAILED):
            fence = await _in_doubt(bench, policy)
            reached = await bench.end(fence, state)
            equal(reached, RunState.HELD, f"'{policy}' in doubt: the state instead of {state}")
            stored = await bench.stored(fence.run_id)
            equal(stored.attempts[-1].outcome, AttemptOutcome.HELD, "the attempt's outcome")
            equal((stored.row.errors, stored.result), (0, None), "the run's errors and result")


@DOUBT.guarantee("a run whose crashes are used up is held, not failed, over such an effect")
async def _(bench: Bench) -> None:
    fence = await bench.started(policy=Policy.HOLD)
    equal(await bench.crash(fence, state=RunState.FAILED), RunState.HELD, "the run's state")
    await bench.settle(fence.run_id, applied=True)
    equal(await bench.state(fence.run_id), RunState.PENDING, "the run's state after the decision")


@DOUBT.guarantee("an effect that may be sent again does not hold its run")
async def _(bench: Bench) -> None:
    fence = await _in_doubt(bench, Policy.RESEND)
    equal(await bench.end(fence, RunState.FAILED), RunState.FAILED, "the run's state")


@DOUBT.guarantee("an attempt can hold an effect whatever its policy")
async def _(bench: Bench) -> None:
    fence = await _in_doubt(bench, Policy.RESEND)
    state = await bench.end(fence, RunState.HELD, AttemptOutcome.HELD, holds=("charge",))
    equal(state, RunState.HELD, "the run's state")
    equal((await bench.effect(fence.run_id)).policy, Policy.HOLD, "the effect's policy")
    await bench.settle(fence.run_id, applied=False)
    equal(await bench.state(fence.run_id), RunState.PENDING, "the run's state after the decision")


@DOUBT.guarantee("a held run is not claimed")
async def _(bench: Bench) -> None:
    run_id = await _held_run(bench)
    equal(await bench.claim(), [], "the runs claimed")
    equal(await bench.claimed(run_id=run_id), (), "the runs claimed by id")


@DOUBT.guarantee("a decision that comes while the attempt is ending is not waited for again")
async def _(bench: Bench) -> None:
    fence = await _in_doubt(bench, Policy.HOLD)
    await bench.settle(fence.run_id, applied=True)
    state = await bench.end(fence, RunState.HELD, AttemptOutcome.HELD, holds=("charge",))
    equal(state, RunState.PENDING, "the run's state")


@DOUBT.guarantee("a held run goes on at once after each decision")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    for key in ("first", "second"):
        await bench.start(fence, key, policy=Policy.HOLD)
        await bench.finish(fence, _UNKNOWN, key=key)
    await bench.end(fence, RunState.HELD, AttemptOutcome.HELD)
    await bench.settle(fence.run_id, "first", applied=True)
    equal(await bench.claim(), [fence.run_id], "the runs claimed after the first decision")
    await bench.end(c.Fence(fence.run_id, 2), RunState.HELD, AttemptOutcome.HELD, holds=("second",))
    await bench.settle(fence.run_id, "second", applied=False)
    equal(await bench.claim(), [fence.run_id], "the runs claimed after the second decision")


@DOUBT.guarantee("a held run goes on without a decision on what can be looked up")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    for key, policy in {"held": Policy.HOLD, "looked up": Policy.LOOK_UP}.items():
        await bench.start(fence, key, policy=policy)
        await bench.finish(fence, _UNKNOWN, key=key)
    await bench.end(fence, RunState.HELD, AttemptOutcome.HELD)
    await bench.settle(fence.run_id, "held", applied=True)
    equal(await bench.claim(), [fence.run_id], "the runs claimed after the decision")


@DOUBT.guarantee("a decision on an ended run is recorded and leaves the state")
async def _(bench: Bench) -> None:
    fence = await _in_doubt(bench)
    await bench.end(fence, RunState.FAILED)
    effect = await bench.settle(fence.run_id, applied=True, result=b"7")
    equal((effect.state, effect.result), (EffectState.COMPLETED, b"7"), "the effect's state and result")
    equal(await bench.state(fence.run_id), RunState.FAILED, "the run's state")
