"""Guarantees about a store's read methods."""

from __future__ import annotations

import asyncio
import math
from functools import partial
from typing import Any

from msgspec.structs import replace

from effectlog._base.model import AttemptOutcome, ErrorInfo, Policy, RunState
from effectlog.store import commands as c
from effectlog.store.protocol import Due, ListsDoubts, ListsNames, ListsOutcomes, ListsWholeRuns, RunFilter
from effectlog.store.rows import RunEnd, StoredSummary, UnsettledEffect
from effectlog.testing.conformance.bench import Bench, Topic, accepted, equal, expect

READS = Topic("reads")

_HOUR = 3600.0
_BINARY = b"\x00\xff\n"
_LARGE = 50_000
"""A result size, in bytes, that is much larger than a run's other columns."""

EVENT = "effectlog.conformance"
"""The only event whose subscription is left in the store after a check, because no command removes it."""


async def _find(bench: Bench, **query: Any) -> list[str]:
    return [stored.row.id for stored in await bench.store.find(RunFilter(**query))]


@READS.guarantee("runs are listed newest first, by task and state, and from any run on")
async def _(bench: Bench) -> None:
    ids = [await bench.create("listed") for _ in range(4)]
    await bench.create("other")
    await bench.take(ids[1])
    found = partial(_find, bench, task=bench.name("listed"))
    equal(await found(), ids[::-1], "the runs of the task")
    equal(await found(limit=2), [ids[3], ids[2]], "the two newest runs")
    equal(await found(before=ids[2]), [ids[1], ids[0]], "runs before the third")
    equal(await found(state=RunState.RUNNING), [ids[1]], "the running runs")


@READS.guarantee("runs are found by key, correlation, parent and error, alone and together")
async def _(bench: Bench) -> None:
    parent, other = await bench.create("parent"), await bench.create("parent")
    family = {"correlation_id": bench.name("order"), "parent_id": parent}
    first = bench.new_run("child", **family)
    second = bench.new_run("child", correlation_id=bench.name("order"), parent_id=other)
    for number, run in enumerate((first, second)):
        await bench.do(c.CreateRuns((run,), bench.name(f"scope {number}"), bench.name("key")))
    for run, error in ((first, "shop.Declined"), (second, "Declined")):
        fence = await bench.take(run.id)
        await bench.end(fence, RunState.FAILED, error=ErrorInfo(error, "no"))
    found = partial(_find, bench)
    newest_first = [second.id, first.id]
    equal(await found(idempotency_key=bench.name("key")), newest_first, "runs with the key, of any scope")
    equal(await found(correlation_id=bench.name("order")), newest_first, "runs with the correlation id")
    equal(await found(parent_id=parent), [first.id], "the parent's child runs")
    equal(await found(parent_id=bench.name("nobody")), [], "runs with an unknown parent")
    task = bench.name("child")
    equal(await found(task=task, error="Declined"), newest_first, "runs matching an error name")
    equal(await found(task=task, error="shop.Declined"), [first.id], "runs matching a qualified error name")
    equal(await found(task=task, error="clined"), [], "runs matching part of an error name")
    equal(await found(parent_id=other, state=RunState.FAILED, error="Declined"), [second.id], "all filters")
    equal(
        await found(parent_id=other, state=RunState.PENDING), [], "runs found when one filter doesn't match"
    )
    equal(await found(correlation_id=bench.name("order"), before=second.id), [first.id], "the next page")


@READS.guarantee("runs are found by when they were made")
async def _(bench: Bench) -> None:
    ids = []
    for _ in range(3):
        ids.append(await bench.create("dated"))
        await bench.pass_time(0.05)
    times = [(await bench.stored(run_id)).created_at for run_id in ids]
    found = partial(_find, bench, task=bench.name("dated"))
    equal(await found(since=times[1]), [ids[2], ids[1]], "runs since the second run, inclusive")
    equal(await found(until=times[1]), [ids[0]], "runs until the second run, exclusive")
    equal(await found(since=times[1], until=times[2]), [ids[1]], "runs between two times")
    equal(await found(since=times[1], before=ids[2], state=RunState.PENDING), [ids[1]], "the next page")
    equal(await found(since=times[2] + _HOUR), [], "runs since a future time")


@READS.guarantee(
    "a list counts attempts and requests, and names what is unsettled, as the whole run tells it"
)
async def _(bench: Bench) -> None:
    fence = await bench.running(task="listed")
    for key in ("charge", "mail"):
        await bench.start(fence, key)
    whole = await bench.stored(fence.run_id)

    async def listed() -> StoredSummary:
        (found,) = await bench.store.find(RunFilter(task=bench.name("listed")))
        return found

    first = await listed()
    equal((first.row, first.created_at), (whole.row, whole.created_at), "the run's row")
    equal((first.attempts, first.requests), (1, 2), "the run's attempts and requests")
    began = whole.attempts[-1].started_at
    equal((first.worker, first.running_since), ("worker a", began), "worker and running_since")
    open_effects = [UnsettledEffect(effect.run_id, effect.key, effect.executing) for effect in whole.effects]
    equal(first.unsettled, open_effects, "the unsettled effects")
    await bench.finish(fence)
    second = await listed()
    equal((second.requests, second.unsettled), (2, open_effects[1:]), "the summary after one effect ended")
    await bench.release(fence)
    third = await listed()
    equal((third.worker, third.running_since), (None, None), "worker and running_since after a release")


@READS.guarantee("one run is read as a list shows it")
async def _(bench: Bench) -> None:
    fence = await bench.running(task="looked at")
    await bench.end(fence, result=b'"done"')
    (listed,) = await bench.store.find(RunFilter(task=bench.name("looked at")))
    equal(await bench.store.summary(fence.run_id), listed, "the run")
    equal(await bench.store.summary("no such run"), None, "an unknown run")


@READS.guarantee("how runs ended is read for many of them, and those that are still to end are left out")
async def _(bench: Bench) -> None:
    waiting, running, done, failed, held = await bench.create(), *[await bench.running() for _ in range(4)]
    error = ErrorInfo("ValueError", "no", "a traceback")
    await bench.end(done, result=b'"done"')
    await bench.do(c.EndAttempt(failed, AttemptOutcome.ERROR, RunState.FAILED, error=error))
    await bench.start(held, policy=Policy.HOLD)
    await bench.end(held)
    run_ids = [waiting, "no such run", *(fence.run_id for fence in (held, failed, done, running))]
    expected = {
        "no such run": None,
        held.run_id: RunEnd(RunState.HELD),
        failed.run_id: RunEnd(RunState.FAILED, error=error),
        done.run_id: RunEnd(RunState.SUCCEEDED, b'"done"'),
    }
    equal(await bench.store.ends(run_ids), expected, "the result of ends()")
    equal(await bench.store.ends([]), {}, "the result of ends([])")


@READS.guarantee("a list goes on from a run that was purged since")
async def _(bench: Bench) -> None:
    ids = [await bench.create("listed") for _ in range(4)]
    for gone in ids[1:3]:
        await bench.do(c.CancelRun(gone))
    await bench.do(c.Purge(0.0, (RunState.CANCELLED,), 10, run_ids=(ids[1], ids[2])))
    found = partial(_find, bench, task=bench.name("listed"))
    equal(await found(before=ids[3]), [ids[0]], "runs before an existing run")
    equal(await found(before=ids[2]), [ids[0]], "runs before a purged run")
    equal(await found(before=ids[0]), [], "runs before the oldest")


@READS.guarantee("a store that lists names finds ids by their beginning and end, and every task")
async def _(bench: Bench) -> None:
    store = bench.store
    if not isinstance(store, ListsNames):
        return
    ids = [await bench.create(task) for task in ("a", "b", "b")]
    equal(sorted(await store.ids_with(bench.prefix, 10)), sorted(ids), "ids matching a prefix")
    equal(len(await store.ids_with(bench.prefix, 2)), 2, "the number of ids with a limit of 2")
    equal(await store.ids_with(ids[1][2:], 10), [ids[1]], "ids matching a suffix")
    equal(await store.ids_with(ids[2], 10), [ids[2]], "ids matching a whole id")
    equal(await store.ids_with(f"{bench.prefix}%", 10), [], "ids matching a literal percent sign")
    names = [name for name in await store.task_names() if name.startswith(bench.prefix)]
    equal(sorted(names), [bench.name("a"), bench.name("b")], "tasks")


@READS.guarantee("a store that lists whole runs measures them, and reads them as it reads each one")
async def _(bench: Bench) -> None:
    store = bench.store
    if not isinstance(store, ListsWholeRuns):
        return
    ids = [await bench.create("whole") for _ in range(3)][::-1]
    fence = await bench.take(ids[1])
    await bench.start(fence)
    await bench.finish(fence, result=b"1" * _LARGE)
    wanted = [await bench.stored(run_id) for run_id in ids]
    query = RunFilter(task=bench.name("whole"))
    equal(await store.get_many([*ids, "no such run"]), wanted, "the runs read by id")
    measured = [run for run in await store.find_whole(query, _LARGE) if isinstance(run, StoredSummary)]
    equal([replace(run, size=math.inf) for run in measured], await store.find(query), "the listed runs")
    small, large, _ = sizes = [run.size for run in measured]
    expect(
        large >= _LARGE > small > 0, f"a run with {_LARGE} bytes between two small runs gives sizes {sizes}"
    )
    equal(await store.find_whole(query, int(sum(sizes))), wanted, "the runs listed within the size budget")


@READS.guarantee("a store that lists doubts finds each effect without an outcome once, the oldest first")
async def _(bench: Bench) -> None:
    store = bench.store
    if not isinstance(store, ListsDoubts):
        return
    fences = [await bench.running() for _ in range(3)]
    effects = []
    for fence in fences:
        effects += [await bench.start(fence, key) for key in ("b", "a", "done")]
        await bench.finish(fence, key="done")
        await bench.pass_time(0.01)
    await bench.release(fences[1])
    wanted = [
        (effect.run_id, effect.key)
        for effect in sorted(effects, key=lambda effect: (effect.started_at, effect.run_id, effect.key))
        if effect.key != "done"
    ]

    found, after = [], None
    while page := await store.unsettled(4, after=after):
        found += [doubt for doubt in page if doubt.run.id.startswith(bench.prefix)]
        after = page[-1].place
    equal([(doubt.effect.run_id, doubt.effect.key) for doubt in found], wanted, "the effects on all pages")
    whole = {run.row.id: run for run in [await bench.stored(fence.run_id) for fence in fences]}
    for doubt in found:
        stored = whole[doubt.run.id]
        equal(doubt.run, stored.row, "the row of the effect's run")
        expect(doubt.effect in stored.effects, "a listed effect differs from the run's journal")
    one = effects[4]
    with_id = [doubt.effect for doubt in await store.unsettled(10, operation_id=one.operation_id)]
    equal([(effect.run_id, effect.key) for effect in with_id], [(one.run_id, "a")], "effects with the id")
    settled = await store.unsettled(10, operation_id=effects[2].operation_id)
    equal(settled, [], "effects with a completed operation's id")


@READS.guarantee("a store that lists outcomes finds each failure, and what was completed in a time, once")
async def _(bench: Bench) -> None:
    store = bench.store
    if not isinstance(store, ListsOutcomes):
        return
    fence = await bench.running()
    for key in ("early", "a", "b", "failed", "doubt"):
        await bench.start(fence, key)
    await bench.finish(fence, key="early")
    await bench.pass_time(0.01)
    for key in ("a", "b"):
        await bench.finish(fence, key=key)
    await bench.finish(fence, c.RequestOutcome.NOT_APPLIED, key="failed")
    rows = {effect.key: effect for effect in (await bench.stored(fence.run_id)).effects}
    since = rows["a"].finished_at or 0.0

    found, after = [], ("", "")
    while page := await store.outcomes(2, since, since + _HOUR, after=after):
        found += [effect for effect in page if effect.run_id == fence.run_id]
        after = page[-1].run_id, page[-1].key
    equal(sorted(effect.key for effect in found), ["a", "b", "failed"], "the effects on all pages")
    expect(all(effect == rows[effect.key] for effect in found), "a listed effect differs from its record")


@READS.guarantee("states are read for known runs, and unknown ones are left out")
async def _(bench: Bench) -> None:
    waiting, running = await bench.create(), await bench.running()
    states = await bench.store.states([waiting, running.run_id, "no such run"])
    equal(states, {waiting: RunState.PENDING, running.run_id: RunState.RUNNING}, "the states")
    equal(await bench.store.get("no such run"), None, "an unknown run")


@READS.guarantee("the store tells when the next run of a task is due")
async def _(bench: Bench) -> None:
    tasks = [bench.name("a"), bench.name("b")]
    equal(await bench.store.due(tasks), Due(now=False, next_in=None), "due() without any runs")
    await bench.create("a", delay=_HOUR)
    later = await bench.store.due(tasks)
    expect(
        not later.now and 0.9 * _HOUR < (later.next_in or 0) <= _HOUR, f"a run due in an hour gives {later}"
    )
    await bench.create("b")
    both = await bench.store.due(tasks)
    expect(
        both.now and 0.9 * _HOUR < (both.next_in or 0) <= _HOUR, f"runs due now and in an hour give {both}"
    )
    equal(await bench.store.due([bench.name("c")]), Due(now=False, next_in=None), "due() for another task")


@READS.guarantee(
    "subscriptions are stored once, with what an emitter needs, and replaced for a task's every name"
)
async def _(bench: Bench) -> None:
    before = c.Subscription(EVENT, "effectlog.conformance.old", "payload")
    wanted = c.Subscription(EVENT, "effectlog.conformance.task", "payload", "{payload.id}", (before.task,))
    for _ in range(2):
        accepted(await bench.do(c.Subscribe((before.task,), (before,))), c.Done)
    for _ in range(2):
        accepted(await bench.do(c.Subscribe((wanted.task, before.task), (wanted,))), c.Done)
    equal(await bench.store.subscriptions(EVENT), [wanted], "the subscriptions")
    accepted(await bench.do(c.Subscribe((bench.name("another"),), ())), c.Done)
    equal(await bench.store.subscriptions(EVENT), [wanted], "the subscriptions after an unrelated Subscribe")
    equal(await bench.store.subscriptions(bench.name("event")), [], "another event's subscriptions")


@READS.guarantee("a worker is shown from its first beat until it leaves")
async def _(bench: Bench) -> None:
    owner = bench.name("a")
    await bench.do(c.ReportWorker(owner, "worker a", "host", 42, 10, 5.0))
    await bench.do(c.ReportWorker(owner, "worker a", "host", 42, 10, None, ("b", "a")))
    (row,) = [row for row in await bench.store.workers() if row.owner == owner]
    equal((row.worker, row.host, row.pid, row.concurrency), ("worker a", "host", 42, 10), "the worker")
    equal(row.claimed_at, 5.0, "claimed_at from the worker's earlier report")
    equal(row.tasks, ("b", "a"), "the tasks from the worker's latest report")
    await bench.do(c.RemoveWorker(owner))
    expect(
        owner not in [row.owner for row in await bench.store.workers()], "a removed worker is still listed"
    )


@READS.guarantee("the store tells of its health")
async def _(bench: Bench) -> None:
    await bench.create()
    health = await bench.store.health()
    states = health.get("states")
    expect(isinstance(states, dict) and states.get("pending", 0) >= 1, f"no pending run in {health}")


@READS.guarantee("whoever waits for changes is woken, or looks again by itself")
async def _(bench: Bench) -> None:
    await asyncio.wait_for(bench.store.changed(), timeout=10)
    waiter = asyncio.create_task(bench.store.changed())
    await bench.create()
    await asyncio.wait_for(waiter, timeout=10)


@READS.guarantee("a store that keeps context returns a run's carried values with every claim and read")
async def _(bench: Bench) -> None:
    if not getattr(bench.store, "keeps_context", False):
        return
    run_id = await bench.create(carried=_BINARY)
    for attempt in (1, 2):
        (claimed,) = await bench.claimed("task")
        equal(claimed.carried, _BINARY, f"the carried values of attempt {attempt}")
        await bench.release(c.Fence(run_id, attempt))
    equal((await bench.stored(run_id)).carried, _BINARY, "the carried values of the stored run")
    equal((await bench.stored(await bench.create())).carried, None, "the carried values of a run without any")


@READS.guarantee("a store that keeps context returns an error's fields with that error, and with no other")
async def _(bench: Bench) -> None:
    if not getattr(bench.store, "keeps_context", False):
        return
    error, fence = ErrorInfo("Declined", "no"), await bench.started()
    await bench.finish(fence, c.RequestOutcome.FINAL, error=error, error_fields=_BINARY)
    await bench.finish(fence, c.RequestOutcome.FINAL, error=error, error_fields=b"repeated")
    equal((await bench.effect(fence.run_id)).error_fields, _BINARY, "the fields of the effect's error")
    for fields in (_BINARY, None):
        await bench.end(fence, RunState.FAILED, error=error, error_fields=fields)
        ends = await bench.store.ends([fence.run_id])
        equal(ends[fence.run_id], RunEnd(RunState.FAILED, None, error, fields), "the run's end")
        equal((await bench.stored(fence.run_id)).error_fields, fields, "the fields of the run's error")
        await bench.do(c.RetryRun(fence.run_id))
        equal((await bench.stored(fence.run_id)).error_fields, None, "the error fields after a retry")
        fence = await bench.take(fence.run_id)
