"""Checks that a schedule's tick and its run are recorded atomically, and only once."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from effectlog.model import RunState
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
    from effectlog.store.rows import ScheduleRow
    from effectlog.testing.conformance.scratch import Bench

topic = Topic("schedules")

_HOUR = 3600.0
_HOURLY = "every 3600 s"


async def _put(bench: Bench, task: str = "task", **fields: Any) -> ScheduleRow:
    schedule = c.Schedule(bench.name(task), fields.pop("expression", _HOURLY), **fields)
    bench.scheduled.append(schedule.task)
    accepted(await bench.do(c.PutSchedules((schedule.task, *schedule.aliases), (schedule,))), c.Done)
    return await _row(bench, task)


async def _row(bench: Bench, task: str = "task") -> ScheduleRow:
    found = [row for row in await bench.store.schedules() if row.task == bench.name(task)]
    if not found:
        raise GuaranteeBroken(f"the schedule of {bench.name(task)} is gone")
    return found[0]


def _tick(bench: Bench, row: ScheduleRow, key: str | None = None) -> c.Tick:
    run = bench.new_run()
    run.task = row.task
    made = c.CreateRuns((run,), scope=run.task, idempotency_key=key or f"tick:{row.next_at}")
    return c.Tick(row.task, row.seen, (made,), row.next_at, row.next_at + _HOUR)


@topic.guarantee(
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


@topic.guarantee("a task that is declared without a schedule loses it, and another one's stays")
async def _(bench: Bench) -> None:
    other = await _put(bench, "other")
    await _put(bench)
    await bench.do(c.PutSchedules((bench.name(),), ()))
    found = [row for row in await bench.store.schedules() if row.task.startswith(bench.prefix)]
    equal(found, [other], "the remaining schedules")


@topic.guarantee("a renamed task has one schedule, under the name of the code that opened last")
async def _(bench: Bench) -> None:
    old = await _put(bench, "old")
    new = await _put(bench, "new", aliases=(old.task,))
    equal(new.next_at, old.next_at, "the renamed schedule's next tick")
    again = await _put(bench, "old")
    found = [row for row in await bench.store.schedules() if row.task.startswith(bench.prefix)]
    equal(found, [again], "the schedules after the old code reopens the store")


@topic.guarantee("a tick makes its run and moves the schedule on; whoever comes second is refused")
async def _(bench: Bench) -> None:
    row = await _put(bench)
    one, other = _tick(bench, row), _tick(bench, row)
    first, second = await bench.batch(one, other)
    (run_id,) = accepted(first, c.Ticked).run_ids
    expect_refused(second, c.Refusal.CHANGED)
    expect_refused(await bench.do(other), c.Refusal.CHANGED)
    equal((await bench.run(run_id)).state, RunState.PENDING, "the state of the tick's run")
    moved = await _row(bench)
    equal((moved.last_at, moved.next_at), (row.next_at, row.next_at + _HOUR), "the last and next ticks")
    equal((moved.last_run, moved.last_state), (run_id, RunState.PENDING), "the schedule's last run")
    equal(await bench.store.get(other.runs[0].runs[0].id), None, "the second tick's run")


@topic.guarantee("a tick that was decided on another expression is refused")
async def _(bench: Bench) -> None:
    row = await _put(bench)
    await _put(bench, expression="every 1800 s")
    expect_refused(await bench.do(_tick(bench, row)), c.Refusal.CHANGED)


@topic.guarantee("a tick whose key has a run makes no other, and moves the schedule on")
async def _(bench: Bench) -> None:
    row = await _put(bench)
    await bench.do(_tick(bench, row, key="noon"))
    again = accepted(await bench.do(_tick(bench, await _row(bench), key="noon")), c.Ticked)
    equal(again.run_ids, (), "the runs created by the repeated tick")
    equal((await _row(bench)).next_at, row.next_at + 2 * _HOUR, "the next tick")


@topic.guarantee("with overlap='skip' a tick makes no run while the last one is not over")
async def _(bench: Bench) -> None:
    (run_id,) = accepted(await bench.do(_tick(bench, await _put(bench, overlap="skip"))), c.Ticked).run_ids
    skipped = accepted(await bench.do(_tick(bench, await _row(bench))), c.Ticked)
    equal((skipped.run_ids, skipped.skipped_for), ((), run_id), "a tick's outcome while a run is pending")
    equal((await _row(bench)).skipped, 1, "the ticks that were skipped")
    await bench.end(await bench.take(run_id), RunState.FAILED)
    after = accepted(await bench.do(_tick(bench, await _row(bench))), c.Ticked)
    equal(len(after.run_ids), 1, "the runs created by a tick after the last run failed")
    equal((await _row(bench)).skipped, 0, "the ticks that were skipped since")


@topic.guarantee("a paused schedule takes no tick, whoever declares it again, and goes on from now")
async def _(bench: Bench) -> None:
    row = await _put(bench)
    accepted(await bench.do(c.PauseSchedule(row.task, paused=True)), c.Done)
    expect((await _put(bench)).paused, "declaring the schedule again resumed it")
    expect_refused(await bench.do(_tick(bench, row)), c.Refusal.CHANGED)
    accepted(await bench.do(c.PauseSchedule(row.task, paused=False)), c.Done)
    equal((await _row(bench)).paused, False, "whether the schedule is paused")
    accepted(await bench.do(_tick(bench, await _row(bench))), c.Ticked)
    expect_refused(await bench.do(c.PauseSchedule(bench.name("none"), paused=True)), c.Refusal.NOT_FOUND)
