"""Guarantees about creating, ending, cancelling, retrying and purging runs."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from effectlog._base.model import AttemptOutcome, ErrorInfo, Policy, RunState
from effectlog.errors import StoreError
from effectlog.store import commands as c
from effectlog.store.optional_reads import key_keeper
from effectlog.store.rules.kept_keys import SHARED
from effectlog.testing.conformance.bench import ENDED, Bench, Topic, accepted, equal, expect, expect_refused

RUNS = Topic("runs")
"""Checks a run's life cycle, from its creation to its end."""

_BROKE = ErrorInfo("ValueError", "it broke", "Traceback …")


@RUNS.guarantee("a created run is pending and belongs to nobody")
async def _(bench: Bench) -> None:
    row = await bench.run(await bench.create())
    equal(row.state, RunState.PENDING, "run state")
    equal((row.owner, row.attempt, row.attempt_outcome), (None, 0, None), "owner, attempt and outcome")
    equal((row.errors, row.crashes, row.finished_at), (0, 0, None), "errors, crashes and finished_at")


@RUNS.guarantee("a run keeps what it was created with, byte by byte")
async def _(bench: Bench) -> None:
    run = bench.new_run(
        event="paid", correlation_id="order-7", parent_id="parent", depth=3, trace="00-ab-cd-01", due_at=12.5
    )
    run.args = bytes(range(256))
    await bench.do(c.CreateRuns((run,), bench.name("scope"), "key 'ü\" 1"))
    stored = await bench.stored(run.id)
    equal(stored.args, run.args, "run arguments")
    equal(
        (stored.event, stored.correlation_id, stored.parent_id), ("paid", "order-7", "parent"), "run origin"
    )
    equal(
        (stored.depth, stored.trace, stored.row.due_at), (3, "00-ab-cd-01", 12.5), "depth, trace and due time"
    )
    equal((stored.scope, stored.idempotency_key), (bench.name("scope"), "key 'ü\" 1"), "run key")


@RUNS.guarantee("a batch is applied whole or not at all")
async def _(bench: Bench) -> None:
    known = await bench.create()
    fresh = bench.new_run()
    twin = bench.new_run()
    twin.id = known
    try:
        await bench.batch(c.CreateRuns((fresh,), fresh.task), c.CreateRuns((twin,), twin.task))
    except StoreError:
        equal(await bench.store.get(fresh.id), None, "the run from the failed batch")
    else:
        expect(False, "a second run with the same id was accepted")


@RUNS.guarantee("outcomes come in the order of their commands, and a refused one leaves the others alone")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    stale = c.Fence(fence.run_id, fence.attempt + 1)
    run = bench.new_run()
    started, refused, created = await bench.batch(
        bench.start_of(fence), bench.start_of(stale, "other"), c.CreateRuns((run,), run.task)
    )
    accepted(started, c.EffectStored)
    expect_refused(refused, c.Refusal.NOT_OWNER)
    equal(accepted(created, c.Created).run_ids, (run.id,), "the created runs")
    await bench.stored(run.id)


@RUNS.guarantee("a run that succeeds keeps its result")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    equal(await bench.end(fence, result=b"\x00\xff"), RunState.SUCCEEDED, "run state")
    stored = await bench.stored(fence.run_id)
    equal((stored.row.state, stored.result), (RunState.SUCCEEDED, b"\x00\xff"), "run state and result")
    equal((stored.row.owner, stored.row.finished_at is None), (None, False), "owner, and finished_at is None")


@RUNS.guarantee("a run that fails keeps its error")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    equal(await bench.end(fence, RunState.FAILED, error=_BROKE), RunState.FAILED, "run state")
    row = await bench.run(fence.run_id)
    equal((row.state, row.error), (RunState.FAILED, _BROKE), "run state and error")
    expect(row.finished_at is not None, "the run has no finished_at")


@RUNS.guarantee("an ended run is not ended again")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.end(fence, result=b"1")
    await bench.refuses(bench.end_of(fence, result=b"2"), c.Refusal.NOT_OWNER)
    await bench.refuses(bench.end_of(fence, RunState.FAILED), c.Refusal.NOT_OWNER)
    await bench.refuses(bench.expiry_of(fence), c.Refusal.NOT_OWNER)
    stored = await bench.stored(fence.run_id)
    equal((stored.row.state, stored.result), (RunState.SUCCEEDED, b"1"), "run state and result")


@RUNS.guarantee("each attempt is recorded with its number, worker, outcome and error")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.end(fence, RunState.PENDING, AttemptOutcome.TIMED_OUT, error=_BROKE)
    second = await bench.take(fence.run_id, owner="b")
    attempts = (await bench.stored(fence.run_id)).attempts
    equal([attempt.number for attempt in attempts], [fence.attempt, second.attempt], "the attempt numbers")
    equal([attempt.worker for attempt in attempts], ["worker a", "worker b"], "attempt workers")
    equal([attempt.outcome for attempt in attempts], [AttemptOutcome.TIMED_OUT, None], "attempt outcomes")
    equal([attempt.error for attempt in attempts], [_BROKE, None], "attempt errors")
    equal([attempt.ended_at is None for attempt in attempts], [False, True], "whether each attempt is open")


@RUNS.guarantee("errors and crashes are counted apart, and releases not at all")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    for outcome in (AttemptOutcome.ERROR, AttemptOutcome.TIMED_OUT, AttemptOutcome.RELEASED):
        await bench.end(fence, RunState.PENDING, outcome)
        fence = await bench.take(fence.run_id)
    await bench.crash(fence)
    row = await bench.run(fence.run_id)
    equal((row.errors, row.crashes), (2, 1), "the counts of errors and crashes")


@RUNS.guarantee("the run for a dead letter is created with it, and once")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    follow_up = bench.new_run("on_dead", scope=bench.name("on_dead"), idempotency_key="dead")
    await bench.end(fence, RunState.FAILED, on_dead=follow_up)
    equal(await bench.state(follow_up.id), RunState.PENDING, "the state of the run for the dead letter")
    again = bench.new_run("on_dead", scope=follow_up.scope, idempotency_key="dead")
    await bench.end(await bench.running(), RunState.FAILED, on_dead=again)
    equal(await bench.store.get(again.id), None, "a second run for the same dead letter")


@RUNS.guarantee("no run for a dead letter is created while there is none")
async def _(bench: Bench) -> None:
    fence = await bench.started(policy=Policy.HOLD)
    unwanted = [bench.new_run("on_dead", scope=bench.name("s"), idempotency_key=str(n)) for n in range(2)]
    equal(await bench.end(fence, RunState.FAILED, on_dead=unwanted[0]), RunState.HELD, "state while in doubt")
    await bench.refuses(bench.end_of(fence, RunState.FAILED, on_dead=unwanted[1]))
    for run in unwanted:
        equal(await bench.store.get(run.id), None, "the on_dead run of a run that didn't fail")


@RUNS.guarantee("the run for a hold is created with it, once, and never without it")
async def _(bench: Bench) -> None:
    runs = [bench.new_run("on_held", scope=bench.name("on_held"), idempotency_key="held") for _ in range(3)]
    await bench.end(await bench.running(), RunState.FAILED, on_held=runs[0])
    for run in runs[1:]:
        await bench.end(await bench.started(policy=Policy.HOLD), RunState.FAILED, on_held=run)
    equal([await bench.store.get(run.id) is not None for run in runs], [False, True, False], "which exist")


CANCELLING = Topic("cancel and retry")
"""Checks cancelling and retrying runs, including races with the run's owner."""


async def _cancel(bench: Bench, run_id: str, **fields: Any) -> tuple[RunState, bool]:
    moved = accepted(await bench.do(c.CancelRun(run_id, **fields)), c.RunMoved)
    return moved.state, moved.changed


async def _failed(bench: Bench) -> c.Fence:
    fence = await bench.running()
    await bench.end(fence, RunState.FAILED, error=ErrorInfo("ValueError", "it broke"))
    return fence


@CANCELLING.guarantee("a waiting run is cancelled at once")
async def _(bench: Bench) -> None:
    run_id = await bench.create()
    equal(await _cancel(bench, run_id), (RunState.CANCELLED, True), "the cancel outcome")
    equal(await bench.claim(), [], "the runs claimed")
    equal(await bench.state(run_id), RunState.CANCELLED, "the run's state")


@CANCELLING.guarantee("a run that somebody executes is asked to cancel, and goes on until it does")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    equal(await _cancel(bench, fence.run_id), (RunState.RUNNING, True), "the cancel outcome")
    row = await bench.run(fence.run_id)
    equal((row.state, row.cancel_requested), (RunState.RUNNING, True), "state and cancel_requested")
    state = await bench.end(fence, RunState.CANCELLED, AttemptOutcome.CANCELLED)
    equal(state, RunState.CANCELLED, "the run's final state")


@CANCELLING.guarantee("a cancelled run does not go on, whatever its attempt came to, unless it succeeded")
async def _(bench: Bench) -> None:
    ends = [
        (RunState.PENDING, AttemptOutcome.ERROR, RunState.CANCELLED),
        (RunState.PENDING, AttemptOutcome.RELEASED, RunState.CANCELLED),
        (RunState.FAILED, AttemptOutcome.ERROR, RunState.CANCELLED),
        (RunState.SUCCEEDED, AttemptOutcome.SUCCEEDED, RunState.SUCCEEDED),
    ]
    for state, outcome, wanted in ends:
        fence = await bench.running()
        await _cancel(bench, fence.run_id)
        equal(await bench.end(fence, state, outcome), wanted, f"the state of a cancelled run after {outcome}")
        equal((await bench.run(fence.run_id)).cancel_requested, False, "cancel_requested after the attempt")


@CANCELLING.guarantee("a cancelled run whose owner died is not taken over")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await _cancel(bench, fence.run_id)
    equal(await bench.crash(fence), RunState.CANCELLED, "the run's state")


@CANCELLING.guarantee("a run whose owner is dead is cancelled at once")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    outcome = await _cancel(bench, fence.run_id, dead_owners=frozenset({bench.name("a")}))
    equal(outcome, (RunState.CANCELLED, True), "the cancel outcome")
    stored = await bench.stored(fence.run_id)
    equal(stored.attempts[0].outcome, AttemptOutcome.EXPIRED, "the attempt's outcome")


@CANCELLING.guarantee("a forced cancel fences the owner out")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    equal(await _cancel(bench, fence.run_id, force=True), (RunState.CANCELLED, True), "the cancel outcome")
    await bench.refuses(bench.start_of(fence), c.Refusal.NOT_OWNER)
    await bench.refuses(bench.end_of(fence), c.Refusal.NOT_OWNER)
    stored = await bench.stored(fence.run_id)
    equal((stored.row.state, stored.row.owner), (RunState.CANCELLED, None), "state and owner")
    equal(stored.attempts[0].outcome, AttemptOutcome.CANCELLED, "the attempt's outcome")


@CANCELLING.guarantee("a held run can be cancelled")
async def _(bench: Bench) -> None:
    fence = await bench.started(policy=Policy.HOLD)
    await bench.crash(fence, state=RunState.FAILED)
    equal(await _cancel(bench, fence.run_id), (RunState.CANCELLED, True), "the cancel outcome")


@CANCELLING.guarantee("cancel leaves an ended run alone and says so")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.end(fence, result=b"7")
    equal(await _cancel(bench, fence.run_id, force=True), (RunState.SUCCEEDED, False), "the cancel outcome")
    equal((await bench.stored(fence.run_id)).result, b"7", "the run's result")


@CANCELLING.guarantee("a failed or cancelled run is retried with fresh counters")
async def _(bench: Bench) -> None:
    cancelled = await bench.create()
    await _cancel(bench, cancelled)
    for run_id in ((await _failed(bench)).run_id, cancelled):
        equal(accepted(await bench.do(c.RetryRun(run_id)), c.RunMoved).state, RunState.PENDING, "run state")
        row = await bench.run(run_id)
        reset = (row.errors, row.crashes, row.error, row.finished_at)
        equal(reset, (0, 0, None, None), "counters, error and end")
        await bench.take(run_id)


@CANCELLING.guarantee("a retried run keeps its journal, and its fence goes on growing")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    await bench.finish(fence, result=b"7")
    await bench.end(fence, RunState.FAILED)
    await bench.do(c.RetryRun(fence.run_id))
    again = await bench.take(fence.run_id)
    equal((await bench.effect(fence.run_id)).result, b"7", "the recorded result")
    equal(again.attempt, fence.attempt + 1, "the next fence")


@CANCELLING.guarantee("of two retries the second is told")
async def _(bench: Bench) -> None:
    run_id = (await _failed(bench)).run_id
    await bench.refuses(c.RetryRun(run_id, failed_in=0), c.Refusal.WRONG_STATE)
    first, second = await bench.batch(c.RetryRun(run_id), c.RetryRun(run_id))
    accepted(first, c.RunMoved)
    expect_refused(second, c.Refusal.WRONG_STATE)


@CANCELLING.guarantee("what did not fail is not retried")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.end(fence)
    await bench.refuses(c.RetryRun(fence.run_id), c.Refusal.WRONG_STATE)
    await bench.refuses(c.RetryRun(await bench.create(), force=True), c.Refusal.WRONG_STATE)


@CANCELLING.guarantee("a live owner's run is retried only by force, and that fences the owner out")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.refuses(c.RetryRun(fence.run_id), c.Refusal.OWNER_ALIVE)
    accepted(await bench.do(c.RetryRun(fence.run_id, force=True)), c.RunMoved)
    await bench.refuses(bench.end_of(fence), c.Refusal.NOT_OWNER)
    equal((await bench.take(fence.run_id, owner="b")).attempt, fence.attempt + 1, "the next fence")


@CANCELLING.guarantee("a dead owner's run is retried without force")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    moved = await bench.do(c.RetryRun(fence.run_id, dead_owners=frozenset({bench.name("a")})))
    equal(accepted(moved, c.RunMoved).state, RunState.PENDING, "the run's state")


@CANCELLING.guarantee("cancel and retry of an unknown run are refused")
async def _(bench: Bench) -> None:
    for command in (c.CancelRun("no such run"), c.RetryRun("no such run")):
        await bench.refuses(command, c.Refusal.NOT_FOUND)


IDEMPOTENCY = Topic("idempotency")
"""Checks that a run key maps to one set of runs per scope until they are purged."""


def _keyed(bench: Bench, key: str | None = "k", scope: str = "scope", prints: str = "{}") -> c.CreateRuns:
    return c.CreateRuns((bench.new_run(),), bench.name(scope), key, prints)


@IDEMPOTENCY.guarantee("a known key returns the first run and its fingerprints, and creates nothing")
async def _(bench: Bench) -> None:
    first = _keyed(bench, prints='{"a": "1"}')
    second = _keyed(bench, prints='{"a": "2"}')
    created = accepted(await bench.do(first), c.Created)
    equal((created.created, created.run_ids), (True, (first.runs[0].id,)), "the first outcome")
    known = accepted(await bench.do(second), c.Created)
    equal((known.created, known.run_ids), (False, created.run_ids), "the second outcome")
    equal(known.fingerprints, '{"a": "1"}', "the fingerprints that the second call got")
    equal(await bench.store.get(second.runs[0].id), None, "the second run")


@IDEMPOTENCY.guarantee("a store that tells the end of a known key's run tells what a read would")
async def _(bench: Bench) -> None:
    (run_id,) = accepted(await bench.do(_keyed(bench)), c.Created).run_ids
    again, fence = replace(_keyed(bench), wants_end=True), await bench.take(run_id)
    equal(accepted(await bench.do(again), c.Created).end, None, "the end of a running run")
    await bench.end(fence, result=b"7")
    if (end := accepted(await bench.do(again), c.Created).end) is not None:
        equal({run_id: end}, await bench.store.ends([run_id]), "the run's end")


@IDEMPOTENCY.guarantee("a key counts within its scope")
async def _(bench: Bench) -> None:
    for scope in ("one", "two"):
        outcome = await bench.do(_keyed(bench, scope=scope))
        expect(accepted(outcome, c.Created).created, "a key from another scope was treated as a duplicate")


@IDEMPOTENCY.guarantee("a key is also found in the older scopes of its task")
async def _(bench: Bench) -> None:
    first = accepted(await bench.do(_keyed(bench, scope="old")), c.Created)
    renamed = replace(_keyed(bench, scope="new"), older_scopes=(bench.name("older"), bench.name("old")))
    known = accepted(await bench.do(renamed), c.Created)
    equal((known.created, known.run_ids), (False, first.run_ids), "the outcome under the new task name")


@IDEMPOTENCY.guarantee("one batch creates one run for a key")
async def _(bench: Bench) -> None:
    outcomes = await bench.batch(*(_keyed(bench) for _ in range(5)))
    created = [accepted(outcome, c.Created) for outcome in outcomes]
    flags = [outcome.created for outcome in created]
    equal(flags, [True, False, False, False, False], "the calls' created flags")
    equal({outcome.run_ids for outcome in created}, {created[0].run_ids}, "the returned run ids")


@IDEMPOTENCY.guarantee("without a key every call creates a run")
async def _(bench: Bench) -> None:
    outcomes = await bench.batch(*(_keyed(bench, None) for _ in range(3)))
    equal(len({accepted(outcome, c.Created).run_ids for outcome in outcomes}), 3, "the number of runs")


@IDEMPOTENCY.guarantee("the runs of one event have one key together")
async def _(bench: Bench) -> None:
    runs = tuple(bench.new_run(f"subscriber {n}") for n in range(3))
    first = accepted(await bench.do(c.CreateRuns(runs, bench.name("event"), "k")), c.Created)
    equal(first.run_ids, tuple(run.id for run in runs), "the created runs, in order")
    again = c.CreateRuns((bench.new_run(), bench.new_run()), bench.name("event"), "k")
    known = accepted(await bench.do(again), c.Created)
    equal((known.created, known.run_ids), (False, first.run_ids), "the second outcome")
    for run in runs:
        equal((await bench.stored(run.id)).idempotency_key, "k", "the key of each run")


@IDEMPOTENCY.guarantee("keys are told apart character by character")
async def _(bench: Bench) -> None:
    keys = ["k", "K", "k ", " k", "k\n", "k'", 'k"', "k\\", "ké", "ke\u0301", "🔑"]
    keys += ["1", "1.0", "null", "[]", "%", "k_"]  # These have a meaning in JSON or in a LIKE pattern.
    outcomes = await bench.batch(*(_keyed(bench, key) for key in keys))
    for key, outcome in zip(keys, outcomes, strict=True):
        expect(accepted(outcome, c.Created).created, f"the key {key!r} was confused with another key")
    for key in keys:
        known = accepted(await bench.do(_keyed(bench, key)), c.Created)
        expect(not known.created, f"the key {key!r} was not found again")


@IDEMPOTENCY.guarantee("a key stays with its run after the run has ended")
async def _(bench: Bench) -> None:
    first = _keyed(bench)
    await bench.do(first)
    await bench.end(await bench.take(first.runs[0].id))
    known = accepted(await bench.do(_keyed(bench)), c.Created)
    equal((known.created, known.run_ids), (False, (first.runs[0].id,)), "the second outcome")


PURGE = Topic("purge")
"""Checks that a purge removes whole runs that ended long enough ago with no effect in doubt."""


def _purge(*run_ids: str, older_than: float = 0.0, states: tuple[RunState, ...] = ENDED) -> c.Purge:
    # Always purge by run id: a live store contains other runs, which the suite must not remove.
    return c.Purge(older_than, states, 10, run_ids=run_ids)


async def _ended(bench: Bench, **fields: Any) -> str:
    run_id = await bench.create(**fields)
    fence = await bench.take(run_id)
    await bench.start(fence)
    await bench.finish(fence)
    await bench.end(fence)
    return run_id


@PURGE.guarantee("a purge removes just the runs it names")
async def _(bench: Bench) -> None:
    gone, left = await _ended(bench), await _ended(bench)
    equal(accepted(await bench.do(_purge(gone)), c.Purged).count, 1, "the number of purged runs")
    equal(await bench.store.get(gone), None, "the purged run")
    equal(len((await bench.stored(left)).effects), 1, "the other run's journal")


@PURGE.guarantee("a purge that names no run removes none")
async def _(bench: Bench) -> None:
    run_id = await _ended(bench)
    equal(accepted(await bench.do(_purge()), c.Purged).count, 0, "the number of purged runs")
    await bench.stored(run_id)


@PURGE.guarantee("a run with an effect in doubt is never purged")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    await bench.do(c.CancelRun(fence.run_id, force=True))
    equal(accepted(await bench.do(_purge(fence.run_id)), c.Purged).count, 0, "the number of purged runs")
    await bench.settle(fence.run_id, applied=True)
    equal(accepted(await bench.do(_purge(fence.run_id)), c.Purged).count, 1, "runs purged once resolved")


@PURGE.guarantee("what has not ended is never purged")
async def _(bench: Bench) -> None:
    waiting, running = await bench.create(), await bench.running()
    purged = await bench.do(_purge(waiting, running.run_id, states=tuple(RunState)))
    equal(accepted(purged, c.Purged).count, 0, "the number of purged runs")


@PURGE.guarantee("a purge counts from the end of a run, and takes only the states it names")
async def _(bench: Bench) -> None:
    run_id = await _ended(bench, due_at=10.0)
    young = await bench.do(_purge(run_id, older_than=3600.0))
    equal(accepted(young, c.Purged).count, 0, "the number of runs purged too early")
    other = await bench.do(_purge(run_id, states=(RunState.FAILED, RunState.CANCELLED)))
    equal(accepted(other, c.Purged).count, 0, "the number of runs purged from another state")


@PURGE.guarantee("a purge takes no more than its limit")
async def _(bench: Bench) -> None:
    ids = tuple([await _ended(bench) for _ in range(3)])
    purged = await bench.do(c.Purge(0.0, ENDED, 2, run_ids=ids))
    equal(accepted(purged, c.Purged).count, 2, "the number of purged runs")


@PURGE.guarantee("a purged key is free, and nothing of the old run is left to replay")
async def _(bench: Bench) -> None:
    old, new = bench.new_run(), bench.new_run()
    scope = bench.name("scope")
    await bench.do(c.CreateRuns((old,), scope, "k"))
    fence = await bench.take(old.id)
    await bench.start(fence)
    await bench.finish(fence)
    await bench.end(fence)
    purged, created = await bench.batch(_purge(old.id), c.CreateRuns((new,), scope, "k"))
    equal(accepted(purged, c.Purged).count, 1, "the number of purged runs")
    outcome = accepted(created, c.Created)
    equal((outcome.created, outcome.run_ids), (True, (new.id,)), "the outcome of reusing the key")
    equal((await bench.stored(new.id)).effects, [], "the journal of the new run")


@PURGE.guarantee("the key of an event's runs stays until the last of them is purged")
async def _(bench: Bench) -> None:
    first, second = bench.new_run(), bench.new_run()
    scope = bench.name("event")
    await bench.do(c.CreateRuns((first, second), scope, "k"))
    await bench.end(await bench.take(first.id))
    await bench.do(_purge(first.id))
    known = accepted(await bench.do(c.CreateRuns((bench.new_run(),), scope, "k")), c.Created)
    expect(not known.created, "a second set of runs was created for the event")
    await bench.end(await bench.take(second.id))
    await bench.do(_purge(second.id))
    free = accepted(await bench.do(c.CreateRuns((bench.new_run(),), scope, "k")), c.Created)
    expect(free.created, "the key is still taken")


@PURGE.guarantee("nothing is done to a run after it was purged in the same batch")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    await bench.finish(fence, c.RequestOutcome.NOT_APPLIED)
    await bench.end(fence, RunState.FAILED)
    outcomes = await bench.batch(
        _purge(fence.run_id),
        c.RetryRun(fence.run_id),
        bench.finish_of(fence, result=b"late"),
        bench.settle_of(fence.run_id, applied=True),
    )
    equal(accepted(outcomes[0], c.Purged).count, 1, "the number of purged runs")
    for outcome in outcomes[1:]:
        expect_refused(outcome, c.Refusal.NOT_FOUND)


@PURGE.guarantee("a store that keeps keys creates nothing under a kept key, until a purge after its time")
async def _(bench: Bench) -> None:
    if not getattr(bench.store, "keeps_keys", False):
        return
    scope, prints, tick = f"task:{bench.name()}", '{"n":"1"}', "tick:2030-01-01T00:00:00Z"
    runs = {
        "purged": (bench.new_run(), bench.new_run()),
        "erased": (bench.new_run(),),
        tick: (bench.new_run(),),
    }
    keep_keys = bench.deadline()
    for key, own in runs.items():
        await bench.do(c.CreateRuns(own, scope, key, prints))
        await bench.batch(*(c.CancelRun(run.id) for run in own))
        await bench.do(replace(_purge(own[0].id), keep_keys=keep_keys, erase=key == "erased"))
    await bench.do(_purge(runs["purged"][1].id))
    await bench.do(c.CreateRuns((applied := bench.new_run(),), scope, "applied"))
    await bench.end(await bench.take(applied.id), RunState.SUCCEEDED)
    await bench.do(replace(_purge(applied.id), keep_applied=keep_keys))

    async def repeat(key: str) -> c.Created:
        outcomes = await bench.batch(_purge(), c.CreateRuns((bench.new_run(),), scope, key))
        return accepted(outcomes[1], c.Created)

    expect((await repeat(tick)).created, "the key of a tick was kept")
    expect(not (await repeat("applied")).created, "a purge with keep_applied freed the key of a success")
    for key, compared in ("purged", prints), ("erased", "null"):
        ended = {run.id: (run.task, RunState.CANCELLED) for run in runs[key]}
        equal(await repeat(key), c.Created(tuple(ended), False, compared), f"a repeat of the {key} key")
        rows = await key_keeper(bench.store, "keep_keys").kept_keys([scope], key)
        equal([row.ended for row in rows], [ended], "the ends of the key's runs")
    await bench.pass_deadline()
    while accepted(await bench.do(replace(_purge(), limit=500)), c.Purged).expired:
        pass  # A live store may have older keys to delete first.
    for key in "purged", "erased", "applied":
        expect((await repeat(key)).created, "a key outlived its time")


@PURGE.guarantee("a store that keeps keys erases no parent before its child, unless it marks that as shared")
async def _(bench: Bench) -> None:
    if not getattr(bench.store, "keeps_keys", False):
        return
    parent = await bench.create()
    child = await bench.create(parent_id=parent, depth=1)
    await bench.batch(c.CancelRun(parent), replace(_purge(parent), erase=True))
    await bench.stored(parent)
    await bench.do(replace(_purge(parent), erase=True, shared=(child,)))
    equal(await bench.store.get(parent), None, "the erased run")
    equal([mark.key for mark in (await bench.stored(child)).marks], [SHARED], "the shared run's marks")
