"""Guarantees about claims, leases and fences."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Sequence

from effectlog._base.model import AttemptOutcome, RunState
from effectlog.errors import StoreError
from effectlog.store import commands as c
from effectlog.store.protocol import Store
from effectlog.testing.conformance.bench import LEASE, Bench, Topic, accepted, equal, expect

CLAIMS = Topic("claims")
"""Checks which runs a claim takes, and in which order."""

_MOMENT = 0.01
"""The smallest difference between due times, in seconds, that every clock can distinguish."""


async def _suspect(bench: Bench, task: str = "task") -> str:
    """Create a run that has crashed often enough to be suspected of killing its process."""
    run_id = await bench.create(task)
    for _ in range(c.SUSPECT_CRASHES):
        await bench.crash(await bench.take(run_id))
    return run_id


@CLAIMS.guarantee("runs are claimed by due time, then in the order of their creation")
async def _(bench: Bench) -> None:
    late, first, second, early = [await bench.create(due_at=due) for due in (30.0, 20.0, 20.0, 10.0)]
    equal(await bench.claim(limit=3), [early, first, second], "the first claim")
    equal(await bench.claim(limit=3), [late], "the second claim")


@CLAIMS.guarantee("due times are kept across tasks")
async def _(bench: Bench) -> None:
    wanted = [await bench.create("ab"[n % 2], due_at=float(n)) for n in range(6)]
    equal(await bench.claim("b", "a", limit=4), wanted[:4], "the claim")


@CLAIMS.guarantee("what failed goes behind what waits, also where it is retried at once")
async def _(bench: Bench) -> None:
    for outcome in (AttemptOutcome.ERROR, AttemptOutcome.TIMED_OUT, AttemptOutcome.HELD):
        fence = await bench.running()
        waiting = await bench.create()
        await bench.pass_time(_MOMENT)
        await bench.end(fence, RunState.PENDING, outcome)
        equal(await bench.claim(limit=1), [waiting], f"the claim after an attempt that ended {outcome}")
        await bench.end(c.Fence(waiting, 1))
        equal(await bench.claim(limit=1), [fence.run_id], "the claim after that")
        await bench.end(c.Fence(fence.run_id, 2))


@CLAIMS.guarantee("what was given back or lost its process goes on before what waits, until it is a suspect")
async def _(bench: Bench) -> None:
    run_id = await bench.create()
    waiting = await bench.create()
    await bench.pass_time(_MOMENT)
    await bench.release(await bench.take(run_id))
    equal(await bench.claim(limit=1), [run_id], "the claim after a release")
    await bench.crash(c.Fence(run_id, 2))
    equal(await bench.claim(limit=1), [run_id], "the claim after a crash")
    await bench.crash(c.Fence(run_id, 3))
    equal(await bench.claim(limit=1), [waiting], "the claim after two crashes")


@CLAIMS.guarantee("runs that go on are claimed together, each with what it has recorded")
async def _(bench: Bench) -> None:
    fences = [await bench.running() for _ in range(2)]
    for fence in fences:
        await bench.start(fence)
        await bench.finish(fence)
        await bench.release(fence)
    claimed = await bench.claimed("task")
    recorded = {run.row.id: [effect.key for effect in run.effects] for run in claimed}
    equal(recorded, {fence.run_id: ["charge"] for fence in fences}, "the claimed runs' effect keys")


@CLAIMS.guarantee("a run is not claimed before it is due")
async def _(bench: Bench) -> None:
    await bench.create(delay=3600.0)
    equal(await bench.claim(), [], "the runs claimed")


@CLAIMS.guarantee("a claim takes no more than its limit")
async def _(bench: Bench) -> None:
    for _ in range(5):
        await bench.create()
    equal(len(await bench.claim(limit=2)), 2, "the number of claimed runs")


@CLAIMS.guarantee("runs of other tasks are neither claimed nor in the way")
async def _(bench: Bench) -> None:
    for _ in range(20):
        await bench.create("unknown", due_at=1.0)
    wanted = await bench.create("known")
    equal(await bench.claim("known", limit=2), [wanted], "the runs claimed")


@CLAIMS.guarantee("a claim hands out arguments and journal, and the run is its claimer's")
async def _(bench: Bench) -> None:
    fence = await bench.started()
    await bench.finish(fence, result=b"7")
    await bench.release(fence)
    (stored,) = await bench.claimed("task", owner="b")
    equal(
        (stored.args, [effect.result for effect in stored.effects]), (b"[]", [b"7"]), "arguments and journal"
    )
    equal((stored.row.owner, stored.row.state), (bench.name("b"), RunState.RUNNING), "owner and state")
    equal([attempt.number for attempt in stored.attempts], [1, 2], "the run's attempts")


@CLAIMS.guarantee("an attempt's trace is kept for those that come after it, and only its owner may say it")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    accepted(await bench.do(c.NoteTrace(fence, "00-ab-cd-01")), c.Done)
    await bench.release(fence)
    (stored,) = await bench.claimed("task", owner="b")
    equal([attempt.trace for attempt in stored.attempts], ["00-ab-cd-01", None], "the attempts' traces")
    await bench.refuses(c.NoteTrace(fence, "00-ef-ef-01"), c.Refusal.NOT_OWNER)
    read = await bench.stored(fence.run_id)
    equal([attempt.trace for attempt in read.attempts], ["00-ab-cd-01", None], "the stored traces")


@CLAIMS.guarantee("a run can be created and claimed in one batch")
async def _(bench: Bench) -> None:
    run = bench.new_run()
    _, claimed = await bench.batch(c.CreateRuns((run,), run.task), bench.claim_of(run_id=run.id))
    equal([stored.row.id for stored in accepted(claimed, c.Claimed).runs], [run.id], "the runs claimed")


@CLAIMS.guarantee("a run that is not due is not claimed by its id either")
async def _(bench: Bench) -> None:
    run = bench.new_run(delay=3600.0)
    _, claimed = await bench.batch(c.CreateRuns((run,), run.task), bench.claim_of(run_id=run.id))
    equal(accepted(claimed, c.Claimed).runs, (), "the runs claimed")


@CLAIMS.guarantee("a run that somebody has is not claimed by its id either")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    equal(await bench.claimed(run_id=fence.run_id, owner="b"), (), "the second claim's runs")


@CLAIMS.guarantee("two claims of one batch share no run")
async def _(bench: Bench) -> None:
    ids = [await bench.create() for _ in range(3)]
    outcomes = await bench.batch(bench.claim_of("task", limit=2), bench.claim_of("task", owner="b", limit=2))
    got = [stored.row.id for outcome in outcomes for stored in accepted(outcome, c.Claimed).runs]
    equal(got, ids, "the runs of both claims")


@CLAIMS.guarantee("a task's concurrency holds over all claimers and all its names")
async def _(bench: Bench) -> None:
    for task in ("new", "old", "new", "old"):
        await bench.create(task)
    limited = (c.TaskLimit((bench.name("new"), bench.name("old")), concurrency=3),)
    equal(len(await bench.claim(tasks=limited, limit=2)), 2, "the first claim's runs")
    equal(len(await bench.claim(tasks=limited, owner="b")), 1, "the second claim's runs")
    equal(len(await bench.claim(tasks=limited, owner="c")), 0, "the third claim's runs")


@CLAIMS.guarantee("a full task does not keep others from being claimed")
async def _(bench: Bench) -> None:
    for _ in range(5):
        await bench.create("full", due_at=1.0)
    wanted = await bench.create("free")
    tasks = (c.TaskLimit((bench.name("full"),), concurrency=1), c.TaskLimit((bench.name("free"),)))
    first = await bench.claim(tasks=tasks, limit=1)
    expect(wanted not in first, "the later run came first")
    equal(await bench.claim(tasks=tasks, limit=5), [wanted], "the claim while one task is at its limit")


@CLAIMS.guarantee("one run a concurrency key is executed at a time, whatever its task is called")
async def _(bench: Bench) -> None:
    first = await bench.create("new", concurrency_key="x")
    second = await bench.create("old", concurrency_key="x")
    other = await bench.create("new", concurrency_key="y")
    keyed = (c.TaskLimit((bench.name("new"), bench.name("old")), keyed=True),)
    equal(await bench.claim(tasks=keyed), [first, other], "the first claim")
    equal(await bench.claim(tasks=keyed, owner="b"), [], "a claim while both keys are busy")
    await bench.end(c.Fence(first, 1))
    equal(await bench.claim(tasks=keyed, owner="b"), [second], "a claim once the key is free")


@CLAIMS.guarantee("the limits hold for a run claimed by its id as well")
async def _(bench: Bench) -> None:
    full = (c.TaskLimit((bench.name("full"),), concurrency=1),)
    keyed = (c.TaskLimit((bench.name("keyed"),), keyed=True),)
    for tasks, name in ((full, "full"), (keyed, "keyed")):
        first = await bench.create(name, concurrency_key="x")
        second = await bench.create(name, concurrency_key="x")
        equal(await bench.claim(run_id=first, tasks=tasks), [first], "the first claim")
        equal(await bench.claim(run_id=second, tasks=tasks, owner="b"), [], "a claim beyond the limit")
        await bench.end(c.Fence(first, 1))
        claimed = await bench.claim(run_id=second, tasks=tasks, owner="b")
        equal(claimed, [second], "a claim once a slot is free")


@CLAIMS.guarantee("runs without a concurrency key do not wait for one another")
async def _(bench: Bench) -> None:
    ids = [await bench.create() for _ in range(3)]
    keyed = (c.TaskLimit((bench.name(),), keyed=True),)
    equal(await bench.claim(tasks=keyed), ids, "the runs claimed")


@CLAIMS.guarantee("a store that orders work honours priorities, the turns of keys, and wider limits of keys")
async def _(bench: Bench) -> None:
    if not getattr(bench.store, "orders_work", False):
        return
    a1, a2, _, b1, b2 = [await bench.create(concurrency_key=key) for key in "aaabb"]
    urgent, cursor, order = await bench.create("urgent"), c.KeyCursor(), []
    for _ in range(6):
        fair = c.TaskLimit((bench.name(),), keyed=True, per_key=2, fair=True, cursor=cursor)
        claim = bench.claim_of(tasks=(fair, c.TaskLimit((bench.name("urgent"),), priority=1)), limit=1)
        claimed = accepted(await bench.do(claim), c.Claimed)
        cursor = claimed.cursors.get(bench.name(), cursor)
        order += [run.row.id for run in claimed.runs]
    equal(order, [urgent, b1, a1, b2, a2], "the order of the claims")


@CLAIMS.guarantee("suspects are claimed one at a time, and only where they are asked for")
async def _(bench: Bench) -> None:
    suspects = [await _suspect(bench, task) for task in ("task", "task", "other")]
    harmless = await bench.create(due_at=5e9)
    await bench.do(c.CancelRun(harmless))
    harmless = await bench.create()
    equal(await bench.claim("task", "other", suspects=False), [harmless], "a claim without suspects")
    got = await bench.claim("task", "other")
    found = (len(got), got[0] in suspects)
    equal(found, (1, True), "the number of claimed runs, and whether the first is a suspect")


@CLAIMS.guarantee("a suspect at the head of the line does not hide the runs behind it")
async def _(bench: Bench) -> None:
    for _ in range(3):
        await _suspect(bench)
    harmless = await bench.create()
    equal(await bench.claim(limit=1, suspects=False), [harmless], "a claim without suspects")


LEASES = Topic("lease")
"""Checks that a run has one owner at a time, and that a former owner's writes are refused."""


async def _stale(bench: Bench) -> tuple[c.Fence, c.Fence]:
    """Return the stale fence of owner ``a`` and the current fence of its successor ``b``."""
    fence = await bench.running()
    return fence, await bench.find_abandoned(fence)


async def _renew(bench: Bench, lease: float, *fences: c.Fence) -> c.Renewed:
    return accepted(await bench.do(c.Renew(bench.name("a"), lease, fences)), c.Renewed)


@LEASES.guarantee("a live lease is respected")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    equal(await bench.claim(owner="b"), [], "the runs claimed by a second owner")
    await bench.refuses(bench.expiry_of(fence, dead=None), c.Refusal.NOT_OWNER)
    equal((await bench.run(fence.run_id)).owner, bench.name("a"), "the owner after that")


@LEASES.guarantee("owner and lease are stored")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    row = await bench.run(fence.run_id)
    equal(
        (row.state, row.owner, row.attempt), (RunState.RUNNING, bench.name("a"), 1), "state, owner, attempt"
    )
    expect(row.lease_expires > 0 and row.lease_clock, "no lease is stored")
    owners = await bench.store.owners()
    equal(owners.get(bench.name("a")), row.lease_clock, "the owner's clock among the owners of running runs")


@LEASES.guarantee("each claim has a higher fence")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    fences = [fence.attempt]
    for _ in range(3):
        await bench.release(fence)
        fence = await bench.take(fence.run_id)
        fences.append(fence.attempt)
    equal(fences, sorted(set(fences)), "the fences in their order")


@LEASES.guarantee("a stale fence starts no effect")
async def _(bench: Bench) -> None:
    stale, _ = await _stale(bench)
    await bench.refuses(bench.start_of(stale), c.Refusal.NOT_OWNER)
    equal((await bench.stored(stale.run_id)).effects, [], "the journal after that")


@LEASES.guarantee("a stale fence renews no lease")
async def _(bench: Bench) -> None:
    stale, _ = await _stale(bench)
    before = (await bench.run(stale.run_id)).lease_expires
    renewed = await _renew(bench, 10 * LEASE, stale)
    equal(renewed.lost, frozenset({stale.run_id}), "the runs reported as lost")
    equal((await bench.run(stale.run_id)).lease_expires, before, "the lease of the owner after that")


@LEASES.guarantee("a stale fence ends nothing")
async def _(bench: Bench) -> None:
    stale, current = await _stale(bench)
    for state in (RunState.SUCCEEDED, RunState.FAILED, RunState.PENDING):
        await bench.refuses(bench.end_of(stale, state), c.Refusal.NOT_OWNER)
    await bench.refuses(bench.expiry_of(stale), c.Refusal.NOT_OWNER)
    row = await bench.run(stale.run_id)
    equal((row.state, row.attempt), (RunState.RUNNING, current.attempt), "state and attempt after that")


@LEASES.guarantee("a stale fence creates no run")
async def _(bench: Bench) -> None:
    stale, current = await _stale(bench)
    run = bench.new_run()
    await bench.refuses(c.CreateRuns((run,), run.task, "k", fence=stale), c.Refusal.NOT_OWNER)
    equal(await bench.store.get(run.id), None, "the run from the refused command")
    accepted(await bench.do(c.CreateRuns((run,), run.task, "k", fence=current)), c.Created)


@LEASES.guarantee("a stale fence gives nothing back and looks nothing up")
async def _(bench: Bench) -> None:
    stale, current = await _stale(bench)
    await bench.refuses(c.MarkReleasing(stale), c.Refusal.NOT_OWNER)
    await bench.start(current)
    await bench.finish(current, c.RequestOutcome.UNKNOWN)
    looked_up = bench.settle_of(stale.run_id, applied=True, fence=stale)
    await bench.refuses(looked_up, c.Refusal.NOT_OWNER)


@LEASES.guarantee("an attempt that was given back owns nothing")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.release(fence)
    await bench.refuses(bench.start_of(fence), c.Refusal.NOT_OWNER)
    renewed = await _renew(bench, LEASE, fence)
    equal(renewed.lost, frozenset({fence.run_id}), "the runs reported as lost")
    row = await bench.run(fence.run_id)
    equal((row.state, row.owner), (RunState.PENDING, None), "the run's state and owner")


@LEASES.guarantee("a lease is renewed by its owner alone, and each run answers for itself")
async def _(bench: Bench) -> None:
    mine, theirs = await bench.running(), await bench.running(owner="b")
    renewed = await _renew(bench, LEASE, mine, theirs, c.Fence("no such run", 1))
    equal(renewed.lost, frozenset({theirs.run_id, "no such run"}), "the runs reported as lost")


@LEASES.guarantee("a renewal says which runs were asked to cancel")
async def _(bench: Bench) -> None:
    cancelled, left = await bench.running(), await bench.running()
    await bench.do(c.CancelRun(cancelled.run_id))
    renewed = await _renew(bench, LEASE, cancelled, left)
    reported = (renewed.cancelling, renewed.lost)
    equal(reported, (frozenset({cancelled.run_id}), frozenset()), "cancelling and lost runs")


@LEASES.guarantee("the attempt of an owner known to be dead is ended at once, and counts as a crash")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    listed = await bench.store.lapsed(frozenset({bench.name("a")}))
    expect(fence.run_id in [row.id for row in listed], "the dead owner's run is not listed as lapsed")
    equal(await bench.crash(fence), RunState.PENDING, "the run's state")
    stored = await bench.stored(fence.run_id)
    equal(
        (stored.row.crashes, stored.attempts[0].outcome), (1, AttemptOutcome.EXPIRED), "crashes and outcome"
    )


@LEASES.guarantee("a live owner is not taken for dead", shared=True)
async def _(bench: Bench) -> None:
    owner, other = uuid.uuid4().hex, (await bench.other()).liveness
    await bench.store.liveness.hold(owner)
    try:
        expect(not await other.dead(frozenset({owner})), "another process would take over its runs")
        # On the owner's own host, PostgreSQL's store also asks the system, which hides a useless lock.
        lock_is_free = getattr(other, "_lock_is_free", None)
        expect(
            lock_is_free is None or not await lock_is_free(owner),
            "a second connection finds the owner's session lock free, so a worker on another host would send "
            "its requests again. Add ?pooler=transaction to the URL, so that takeovers wait for the lease",
        )
    finally:
        await bench.store.liveness.drop(owner)


@LEASES.guarantee("an owner's death ends its own attempts only")
async def _(bench: Bench) -> None:
    fence = await bench.running(owner="b")
    await bench.refuses(bench.expiry_of(fence, dead="a"), c.Refusal.NOT_OWNER)
    listed = await bench.store.lapsed(frozenset({bench.name("a")}))
    expect(fence.run_id not in [row.id for row in listed], "another owner's run is listed as lapsed")


@LEASES.guarantee("an attempt that was being given back when its process ended is released, not crashed")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    accepted(await bench.do(c.MarkReleasing(fence)), c.Done)
    equal(await bench.crash(fence, state=RunState.FAILED), RunState.PENDING, "the run's state")
    stored = await bench.stored(fence.run_id)
    equal(
        (stored.row.crashes, stored.attempts[0].outcome), (0, AttemptOutcome.RELEASED), "crashes and outcome"
    )


TIME = Topic("time")
"""Checks that leases expire and delayed runs become due at the right time."""

# Keep these durations short: the suite really sleeps if the store's clock can't be advanced.
_SHORT, _PAST_SHORT = 0.1, 0.15


async def _lapsed(bench: Bench) -> c.Fence:
    """Create a running attempt whose lease has expired, but which no worker has ended yet."""
    fence = await bench.running(lease=_SHORT)
    await bench.pass_time(_PAST_SHORT)
    return fence


_STATES_AFTER_EXPIRY = (RunState.RUNNING, RunState.PENDING)
"""The possible run states after a lease expires. A live store's worker may already have ended the attempt."""


async def _end_expired(bench: Bench, fence: c.Fence) -> RunState:
    """End an expired attempt, unless a live worker already has, and return the run's state."""
    await bench.do(bench.expiry_of(fence, dead=None))
    return await bench.state(fence.run_id)


@TIME.guarantee("an expired lease starts no effect")
async def _(bench: Bench) -> None:
    await bench.refuses(bench.start_of(await _lapsed(bench)), c.Refusal.NOT_OWNER)


@TIME.guarantee("an expired lease is not renewed")
async def _(bench: Bench) -> None:
    fence = await _lapsed(bench)
    renewed = await _renew(bench, 60.0, fence)
    equal(renewed.lost, frozenset({fence.run_id}), "the runs reported as lost")


@TIME.guarantee("an expired lease ends nothing and creates nothing")
async def _(bench: Bench) -> None:
    fence = await _lapsed(bench)
    await bench.refuses(bench.end_of(fence), c.Refusal.NOT_OWNER)
    run = bench.new_run()
    await bench.refuses(c.CreateRuns((run,), run.task, "k", fence=fence), c.Refusal.NOT_OWNER)
    expect(await bench.state(fence.run_id) in _STATES_AFTER_EXPIRY, "the run has ended")


@TIME.guarantee("an expired lease is listed as lapsed, and anybody may end it")
async def _(bench: Bench) -> None:
    live = await bench.running()
    fence = await _lapsed(bench)
    listed = [row.id for row in await bench.store.lapsed(frozenset())]
    taken = await bench.state(fence.run_id) is RunState.PENDING
    expect(taken or fence.run_id in listed, "the run is not listed as lapsed")
    expect(live.run_id not in listed, "a run with a live lease is listed as lapsed")
    equal(await _end_expired(bench, fence), RunState.PENDING, "the run's state")
    equal((await bench.stored(fence.run_id)).attempts[0].outcome, AttemptOutcome.EXPIRED, "the outcome")


@TIME.guarantee("a renewed lease lasts from its renewal on")
async def _(bench: Bench) -> None:
    fence = await bench.running(lease=bench.deadline())
    renewed = await _renew(bench, 60.0, fence)
    equal(renewed.lost, frozenset(), "the runs reported as lost")
    await bench.pass_deadline()
    await bench.start(fence)


@TIME.guarantee("a renewal can also shorten a lease")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.do(c.Renew(bench.name("a"), _SHORT, (fence,)))
    await bench.pass_time(_PAST_SHORT)
    await bench.refuses(bench.start_of(fence), c.Refusal.NOT_OWNER)


@TIME.guarantee("an outcome that comes after the lease is recorded while no later attempt exists")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.start(fence)
    await bench.do(c.Renew(bench.name("a"), _SHORT, (fence,)))
    await bench.pass_time(_PAST_SHORT)
    stored = await bench.finish(fence, result=b"7")
    equal((stored.late, stored.effect.result), (False, b"7"), "late flag and result")
    await _end_expired(bench, fence)
    equal((await bench.effect(fence.run_id)).result, b"7", "the result after the takeover")


@TIME.guarantee("doubt may be settled once the lease of the one who executes it has expired")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.start(fence)
    settlement = bench.settle_of(fence.run_id, applied=False)
    await bench.refuses(settlement, c.Refusal.BEING_EXECUTED)
    await bench.do(c.Renew(bench.name("a"), _SHORT, (fence,)))
    await bench.pass_time(_PAST_SHORT)
    accepted(await bench.do(settlement), c.EffectStored)


@TIME.guarantee("a delayed run becomes due when its delay is over")
async def _(bench: Bench) -> None:
    run_id = await bench.create(delay=_SHORT)
    await bench.pass_time(_PAST_SHORT)
    equal(await bench.claim(), [run_id], "the runs claimed")


@TIME.guarantee("a retried run waits for its delay, and for nothing longer")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    await bench.end(fence, RunState.PENDING, delay=60.0)
    equal(await bench.claim(), [], "the runs claimed during the delay")
    fence = await bench.running()
    await bench.end(fence, RunState.PENDING, delay=_SHORT)
    await bench.pass_time(_PAST_SHORT)
    equal(await bench.claim(), [fence.run_id], "the runs claimed after the delay")


CONCURRENCY = Topic("concurrency")
"""Checks concurrent commands, within one process and across processes."""

_PATIENCE = 10.0


async def _race(stores: Sequence[Store], commands: Sequence[c.Command]) -> list[c.Outcome]:
    """Apply the commands concurrently, each in its own batch, spread round-robin over the stores."""
    calls = [_applied(stores[n % len(stores)], command) for n, command in enumerate(commands)]
    return await asyncio.gather(*calls)


async def _applied(store: Store, command: c.Command) -> c.Outcome:
    """Apply a command and retry transient store errors, as effectlog itself does."""
    until = time.monotonic() + _PATIENCE
    while True:
        try:
            (outcome,) = await store.apply([command])
        except StoreError as error:
            if not error.transient or time.monotonic() > until:
                raise
            await asyncio.sleep(0.01)
        else:
            return outcome


def _won(outcomes: Sequence[c.Outcome]) -> int:
    return sum(not isinstance(outcome, c.Refused) for outcome in outcomes)


async def _claimers(bench: Bench, stores: Sequence[Store]) -> None:
    ids = [await bench.create() for _ in range(20)]
    claims = [bench.claim_of("task", owner=f"owner {n}", limit=7) for n in range(8)]
    outcomes = await _race(stores, claims)
    got = [stored.row.id for outcome in outcomes for stored in accepted(outcome, c.Claimed).runs]
    equal(sorted(got), sorted(ids), "the runs of all claims")


@CONCURRENCY.guarantee("claimers at the same time share no run")
async def _(bench: Bench) -> None:
    await _claimers(bench, [bench.store])


@CONCURRENCY.guarantee("claimers in two store objects share no run", shared=True)
async def _(bench: Bench) -> None:
    await _claimers(bench, [bench.store, await bench.other()])


@CONCURRENCY.guarantee("a limit holds for claimers at the same time", shared=True)
async def _(bench: Bench) -> None:
    for n in range(12):
        await bench.create("limited")
        await bench.create("keyed", concurrency_key=f"key {n % 3}")
    tasks = (
        c.TaskLimit((bench.name("limited"),), concurrency=3),
        c.TaskLimit((bench.name("keyed"),), keyed=True),
    )
    stores = [bench.store, await bench.other()]
    claims = [bench.claim_of(tasks=tasks, owner=f"owner {n}") for n in range(8)]
    outcomes = [accepted(outcome, c.Claimed) for outcome in await _race(stores, claims)]
    names = [stored.row.task for outcome in outcomes for stored in outcome.runs]
    equal(names.count(bench.name("limited")), 3, "the runs of the limited task")
    equal(names.count(bench.name("keyed")), 3, "the runs of the keyed task")


@CONCURRENCY.guarantee("one key creates one run for callers at the same time", shared=True)
async def _(bench: Bench) -> None:
    stores = [bench.store, await bench.other()]
    calls = [c.CreateRuns((bench.new_run(),), bench.name("scope"), "k") for _ in range(20)]
    outcomes = [accepted(outcome, c.Created) for outcome in await _race(stores, calls)]
    equal(sum(outcome.created for outcome in outcomes), 1, "the number of created runs")
    equal(len({outcome.run_ids for outcome in outcomes}), 1, "the number of distinct run ids")


@CONCURRENCY.guarantee("of requests started at the same time on one row, one is", shared=True)
async def _(bench: Bench) -> None:
    fence = await bench.running()
    stores = [bench.store, await bench.other()]
    outcomes = await _race(stores, [bench.start_of(fence) for _ in range(8)])
    equal(_won(outcomes), 1, "the number of accepted starts")
    equal((await bench.effect(fence.run_id)).requests, 1, "the number of requests")


@CONCURRENCY.guarantee("an attempt that owner and others end at the same time ends once", shared=True)
async def _(bench: Bench) -> None:
    fence = await bench.running()
    stores = [bench.store, await bench.other()]
    ends = [bench.end_of(fence), bench.expiry_of(fence), bench.end_of(fence, RunState.FAILED)] * 3
    equal(_won(await _race(stores, ends)), 1, "the number of accepted ends")
    outcomes = [attempt.outcome for attempt in (await bench.stored(fence.run_id)).attempts]
    expect(len(outcomes) == 1 and outcomes[0] is not None, f"the run's attempts ended as {outcomes}")


@CONCURRENCY.guarantee("a decision made at the same time by several is made once", shared=True)
async def _(bench: Bench) -> None:
    fence = await bench.started()
    await bench.crash(fence)
    stores = [bench.store, await bench.other()]
    decisions = [bench.settle_of(fence.run_id, applied=n % 2 == 0, by=f"person {n}") for n in range(6)]
    equal(_won(await _race(stores, decisions)), 1, "the number of accepted decisions")


@CONCURRENCY.guarantee(
    "what was applied is seen by others at once, and after everything was closed", shared=True
)
async def _(bench: Bench) -> None:
    other = await bench.other()
    fence = await bench.started()
    await bench.finish(fence, result=b"7")
    seen = await other.get(fence.run_id)
    equal(seen and [effect.result for effect in seen.effects], [b"7"], "the results read by another store")
    await other.close()
    reopened = await bench.other()
    equal(await reopened.get(fence.run_id), seen, "the run after reopening the store")
