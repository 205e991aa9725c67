"""Danger: a process that dies or stands still around a wait leaves a run that never wakes, sleeps anew, or
sends again."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal as signals
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
import wait_app
from support.crash_harness import is_locked
from support.forked import prepared
from support.polling import eventually
from wait_app import delivered, follow_up, store_at

from effectlog import EffectLog, MarkKind, Run, RunRecord
from effectlog._base.model import AttemptOutcome, RunState
from effectlog.store import commands as c
from effectlog.store.from_url import resolve_store
from effectlog.store.postgres import schema as postgres_throw_away
from effectlog.store.sqlite import database_file as sqlite_throw_away
from effectlog.testing.conformance.bench import Bench
from effectlog.testing.crash_points import Boundary

NAP = 1.2
"""Seconds of the sleep, and of the deadline after it."""
SENDS = Boundary("after", "mark", "signal delivery:{order}")
POINTS: dict[str, Boundary | None] = {
    "before the mark is durable": Boundary("before", "mark", "timer nap"),
    "after the mark, before the park": Boundary("after", "mark", "timer nap"),
    "before the commit of the park": Boundary("before", "wait", "nap"),
    "after the commit of the park": Boundary("after", "wait", "nap"),
    "while parked": None,
    "an answer's commit": SENDS,
    "after the deadline was decided": Boundary("after", "mark", "over deadline"),
    "after the claim that follows the wake-up": Boundary("before", "started", "reminder"),
}


@pytest.fixture(params=["sqlite", "postgres"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[int], str]:
    """A store for each point, so that nobody executes the runs of another."""
    if request.param == "sqlite":
        return lambda number: str(tmp_path / f"{number}.db")
    url = request.getfixturevalue("postgres_database")
    return lambda number: f"{url} point_{number}"


@pytest.mark.slow
@pytest.mark.paced
@pytest.mark.gate_runs("sqlite-SIGSTOP", "postgres-SIGKILL")
@pytest.mark.parametrize("number", [signals.SIGKILL, signals.SIGSTOP], ids=lambda number: number.name)
async def test_the_next_worker_resumes_the_same_wait_after_a_kill_or_sigstop(
    place: Callable[[int], str], tmp_path: Path, number: signals.Signals
) -> None:
    async with asyncio.TaskGroup() as group:
        for index, (name, point) in enumerate(POINTS.items()):
            told = tmp_path / f"{index}.txt"
            group.create_task(_stop_and_go_on(place(index), str(told), point, number), name=name)


async def _stop_and_go_on(place: str, order: str, point: Boundary | None, number: signals.Signals) -> None:
    enough = Path(f"{order}.enough")
    async with EffectLog(store_at(place), lease=wait_app.LEASE) as log:
        run = await log.enqueue(follow_up.with_options(idempotency_key=order), order, NAP)
        if point is SENDS:
            at = Boundary("after", "mark", f"signal {delivered.key(order)}")
            stopped = _process(wait_app.send_until_stopped, place, at, number, str(enough), order)
        else:
            stopped = _process(wait_app.work_until_stopped, place, point, number, str(enough))
        try:
            await _is_stopped(stopped, number)
            # Whoever stands still in a transaction keeps all others out of an SQLite file: not here.
            while number is signals.SIGSTOP and place.endswith(".db") and is_locked(place):
                os.kill(stopped.pid, signals.SIGCONT)
                await asyncio.sleep(0.01)
                await _is_stopped(stopped, number)
            before = await run.record()
            async with log.worker():
                if point is not SENDS:
                    await _reminded(run)
                await run.send(delivered.key(order), "UPS", by="webhook")  # Once more, for the one that sent.
                assert await run.result(30) == "UPS"
            if number is signals.SIGSTOP:  # It wakes up, has lost its run, and ends in order.
                enough.touch()
                async with asyncio.timeout(30):
                    while stopped.exitcode is None:  # It stops once more if it had just looked for the file.
                        with contextlib.suppress(ProcessLookupError):
                            os.kill(stopped.pid, signals.SIGCONT)
                        await asyncio.to_thread(stopped.join, 0.5)
                assert stopped.exitcode == 0
        finally:
            stopped.kill()
        _check(before, await run.record(), order, reminded=point is not SENDS)


def _check(before: RunRecord, after: RunRecord, order: str, *, reminded: bool) -> None:
    expected = ["before", "reminder", "after"] if reminded else ["before", "after"]
    assert Path(order).read_text(encoding="utf-8").split() == expected, "what was sent"
    assert [effect.requests for effect in after.effects] == [1] * len(expected)
    ends = [
        [mark.value for mark in record.marks if mark.kind is MarkKind.TIMER] for record in (before, after)
    ]
    assert ends[1][: len(ends[0])] == ends[0], "a sleep that had begun has begun anew"
    assert len(ends[1]) == 2


def _process(target: Callable[..., None], *arguments: Any) -> Any:
    process = prepared().Process(target=target, args=arguments, daemon=True)
    process.start()
    return process


async def _is_stopped(process: Any, number: signals.Signals) -> None:
    if number is signals.SIGKILL:
        await asyncio.to_thread(process.join, 60)
        assert process.exitcode == -number, "it did not come to this point"
        return
    await eventually(lambda: psutil.Process(process.pid).status() == psutil.STATUS_STOPPED, timeout=60)


async def _reminded(run: Run[str]) -> None:
    """Until the deadline has passed, and the run waits without one."""

    async def has_no_deadline() -> bool:
        waiting = (await run.record()).waiting
        return waiting is not None and waiting.kind is MarkKind.SIGNAL and waiting.until is None

    await eventually(has_no_deadline, timeout=60)


# Danger: some order of answers, parks, kills, wake-ups, cancellations and retries leaves a run waiting for
# what is there.

STEPS = 30
KEYS = ("paid", "sent")
MOVES = {
    "claim": 6,
    "park": 5,
    "answer": 2,
    "kill": 1,
    "cancel": 1,
    "retry": 2,
    "time_passes": 2,
    "child_ends": 3,
    "child_is_retried": 1,
    "somebody_looks": 3,
}


class Walk:
    """One run that waits for anything, two that it may wait for, and our own picture of what has happened."""

    def __init__(self, bench: Bench, age: Callable[[float], Awaitable[None]], chance: random.Random) -> None:
        self.bench, self.age, self.chance = bench, age, chance
        self.fence: c.Fence | None = None
        self.wait: c.Wait | None = None
        self.now = 0.0
        self.ends: dict[str, float] = {}
        """Timers, and when they are over."""
        self.answered: set[str] = set()
        self.going: dict[str, c.Fence | None] = {}
        """Children that have not ended."""

    async def begin(self) -> None:
        self.run_id = await self.bench.create()
        self.children = [await self.bench.create("child") for _ in range(2)]
        self.going = dict.fromkeys(self.children)

    def is_over(self) -> bool:
        """Whether what the run waits for is there, by our own picture."""
        assert self.wait is not None
        if self.wait.kind is MarkKind.RESULT:
            return not set(self.wait.runs) & set(self.going)
        timer = self.wait.key if self.wait.kind is MarkKind.TIMER else self.wait.deadline
        in_time = timer is None or self.ends[timer] > self.now
        return not in_time or (self.wait.kind is MarkKind.SIGNAL and self.wait.key in self.answered)

    async def check(self) -> None:
        row = await self.bench.run(self.run_id)
        if row.state is not RunState.WAITING or self.wait is None:
            return
        if self.wait.kind is MarkKind.RESULT:
            found = (await self.bench.store.due(())).to_wake
            assert not self.is_over() or self.run_id in found, "nobody will look at a wait that is over"
        else:
            due = row.due_at <= self.bench.store.clock.wall()
            assert due == self.is_over(), f"due: {due}, for {self.wait}"

    # --- moves -----------------------------------------------------------------------------------

    async def claim(self) -> None:
        row = await self.bench.run(self.run_id)
        ready = row.state is RunState.PENDING or (
            row.state is RunState.WAITING and self.wait is not None and self.wait.kind is not MarkKind.RESULT
        )
        claimed = await self.bench.claim()
        if row.state is RunState.WAITING and self.wait is not None:
            assert bool(claimed) == (ready and self.is_over())
        if claimed:
            self.fence = c.Fence(self.run_id, row.attempt + 1)

    async def park(self) -> None:
        if self.fence is None:
            return
        number = len(self.ends)
        timer = c.Mark(
            self.run_id,
            MarkKind.TIMER,
            f"t{number}",
            delay=self.chance.choice((5000.0, 20_000.0)),
            fence=self.fence,
        )
        key = self.chance.choice(KEYS)
        self.wait = self.chance.choice(
            (
                c.Wait(MarkKind.TIMER, timer.key),
                c.Wait(MarkKind.SIGNAL, key),
                c.Wait(MarkKind.SIGNAL, key, timer.key),
                c.Wait(MarkKind.RESULT, self.children[0], runs=tuple(self.children)),
            )
        )
        end = self.bench.end_of(self.fence, RunState.WAITING, AttemptOutcome.WAITED, wait=self.wait)
        _, outcome = await self.bench.batch(timer, end)
        assert isinstance(outcome, c.RunMoved)
        self.ends[timer.key] = self.now + (timer.delay or 0.0)
        self.fence = None
        assert outcome.state is (RunState.PENDING if self.is_over() else RunState.WAITING)

    async def answer(self) -> None:
        key = self.chance.choice(KEYS)
        outcome = await self.bench.do(c.Mark(self.run_id, MarkKind.SIGNAL, key, value=b"1", by="test"))
        if isinstance(outcome, c.MarkStored):
            self.answered.add(key)

    async def kill(self) -> None:
        if self.fence is not None:
            await self.bench.crash(self.fence)
            self.fence = None

    async def cancel(self) -> None:
        await self.bench.do(c.CancelRun(self.run_id, force=True))
        self.fence = None

    async def retry(self) -> None:
        await self.bench.do(c.RetryRun(self.run_id))

    async def time_passes(self) -> None:
        seconds = self.chance.choice((4000.0, 16_000.0))  # So long that the real time can't count.
        await self.age(seconds)
        self.now += seconds

    async def child_ends(self) -> None:
        if not self.going:
            return
        child = self.chance.choice(sorted(self.going))
        fence = await self.bench.take(child)
        how = self.chance.choice((RunState.SUCCEEDED, RunState.FAILED, RunState.CANCELLED))
        if how is RunState.CANCELLED:
            await self.bench.do(c.CancelRun(child, force=True))
        else:
            await self.bench.end(fence, how)
        del self.going[child]

    async def child_is_retried(self) -> None:
        child = self.chance.choice(self.children)
        if isinstance(await self.bench.do(c.RetryRun(child)), c.RunMoved):
            self.going[child] = None

    async def somebody_looks(self) -> None:
        """As every worker does once a second."""
        for run_id in (await self.bench.store.due(())).to_wake:
            await self.bench.do(c.Wake(run_id))
        row = await self.bench.run(self.run_id)
        if self.wait is not None and self.wait.kind is MarkKind.RESULT and row.state is RunState.WAITING:
            assert not self.is_over(), "all have ended, and a look has not woken the run"


def passing_time(store: str) -> Callable[[float], Awaitable[None]]:
    """A way to let time pass there."""

    async def age(seconds: float) -> None:
        if "://" in store:
            await postgres_throw_away.let_time_pass(store, "effectlog", seconds)
        else:
            sqlite_throw_away.let_time_pass(store, seconds)

    return age


@pytest.mark.parametrize(
    "block", [0, *(pytest.param(block, marks=pytest.mark.long) for block in range(1, 20))]
)
async def test_no_order_of_events_loses_a_wake_up(store: str, block: int) -> None:
    opened = resolve_store(store)
    await opened.open()
    try:
        walks = 8 if "://" in store else 25  # Each move is a round trip or more.
        for seed in range(block * 25, block * 25 + walks):
            await _walk(Bench(opened, opened.open), passing_time(store), seed)
    finally:
        await opened.close()


async def _walk(bench: Bench, age: Callable[[float], Awaitable[None]], seed: int) -> None:
    chance = random.Random(seed)
    walk = Walk(bench, age, chance)
    await walk.begin()
    story = []
    try:
        for move in chance.choices(list(MOVES), list(MOVES.values()), k=STEPS):
            story.append(move)
            await getattr(walk, move)()
            await walk.check()
    except AssertionError as error:
        raise AssertionError(f"walk {seed} broke it after {story}: {error}") from error
    await bench.clean()
