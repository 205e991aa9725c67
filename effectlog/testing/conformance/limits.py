"""Checks that rate limits hold across all workers and cause no unnecessary waiting."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from effectlog.model import AttemptOutcome, MarkKind, RunState
from effectlog.store import commands as c
from effectlog.testing.conformance.expectations import (
    GuaranteeBroken,
    accepted,
    equal,
    expect,
    expect_refused,
)
from effectlog.testing.conformance.guarantee import Topic

if TYPE_CHECKING:
    from effectlog.testing.conformance.scratch import Bench

topic = Topic("limits")


def _limit(bench: Bench, interval: float = 60.0, burst: int = 1) -> c.Limit:
    name = bench.name("limit")
    bench.limits.append(name)
    return c.Limit(name, interval, burst, since=1.0)


async def _look_up(bench: Bench, limit: c.Limit) -> c.Turn | None:
    outcome = await bench.do(c.CountLookUp(limit))
    return outcome.turn if isinstance(outcome, c.Refused) else None


async def _start(bench: Bench, fence: c.Fence, limit: c.Limit, key: str = "charge") -> c.Outcome:
    return await bench.do(replace(bench.start_of(fence, key), limit=limit))


def _turn(outcome: c.Outcome) -> c.Turn:
    refused = expect_refused(outcome, c.Refusal.LATER)
    if refused.turn is None:
        raise GuaranteeBroken("a request was deferred without a time to retry")
    return refused.turn


@topic.guarantee("no more requests begin than the limit of their destination lets go")
async def _(bench: Bench) -> None:
    limit = _limit(bench, burst=2)
    fences = [await bench.running() for _ in range(4)]
    outcomes = await bench.batch(*(replace(bench.start_of(fence), limit=limit) for fence in fences))
    equal(
        [isinstance(outcome, c.EffectStored) for outcome in outcomes],
        [True, True, False, False],
        "whether each request started",
    )
    first, second = (_turn(outcome).delay for outcome in outcomes[2:])
    expect(59 < first <= 60.1 and 59 < second - first < 61, f"the retry delays are {first} and {second} s")  # noqa: PLR2004
    stored = await bench.store.get(fences[2].run_id)
    equal(stored and stored.effects, [], "the journal after a deferred request")


@topic.guarantee("a request that is refused for another reason uses up nothing of a limit")
async def _(bench: Bench) -> None:
    fence = await bench.running()
    limit = _limit(bench)
    outcome = await _start(bench, replace(fence, attempt=fence.attempt + 1), limit)
    expect_refused(outcome, c.Refusal.NOT_OWNER)
    accepted(await _start(bench, fence, limit), c.EffectStored)


@topic.guarantee("look-ups count as requests, and go before new ones that wait")
async def _(bench: Bench) -> None:
    fence, limit = await bench.running(), _limit(bench)
    equal(await _look_up(bench, limit), None, "the first look-up's delay")
    queue = [_turn(await _start(bench, fence, limit)).delay for _ in range(3)]
    turn = await _look_up(bench, limit)
    expect(
        turn is not None and turn.delay < queue[1], f"a look-up waits for {turn}, new requests for {queue} s"
    )


@topic.guarantee(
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


@topic.guarantee("of two rates for one limit that of the process which opened last holds")
async def _(bench: Bench) -> None:
    old = _limit(bench)
    new = replace(old, interval=600.0, since=2.0)
    for limit in (old, new, old):
        await _look_up(bench, limit)
    (stored,) = [row for row in await bench.store.limits() if row.name == old.name]
    equal((stored.interval, stored.since), (600.0, 2.0), "the stored rate")


@topic.guarantee(
    "a run that waits for a limit is parked, and remembers its place in the queue once it is claimed"
)
async def _(bench: Bench) -> None:
    fence = await bench.running()
    wait = c.Wait(MarkKind.RATE, "api", delay=0.05, lane=2)
    end = c.EndAttempt(fence, AttemptOutcome.WAITED, RunState.WAITING, wait=wait)
    equal(accepted(await bench.do(end), c.RunMoved).state, RunState.WAITING, "the run's state")
    await bench.pass_time(0.1)
    claimed = accepted(await bench.do(bench.claim_of(run_id=fence.run_id)), c.Claimed)
    waited = claimed.runs[0].row.waited
    equal(waited and (waited.key, waited.lane), ("api", 2), "the run's last wait")


@topic.guarantee(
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
