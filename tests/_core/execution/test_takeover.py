"""A worker dies or is stopped: others take its runs over at once, or when its lease has ended and never
before."""

from __future__ import annotations

import asyncio
import os
import signal
import sqlite3
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import held_worker
import pytest
from support.forked import prepared
from support.polling import eventually, reported
from support.worker_processes import Field, Process, completed
from worker_app import once, quick, slow, stays_once, two

from effectlog import AttemptOutcome, EffectLog, RunState
from effectlog._core.execution import takeover
from effectlog._core.runs.service import RunService
from effectlog._core.worker import maintenance
from effectlog._core.worker.claim_loop import ClaimLoop
from effectlog._tools.doctor.examination import Health, examine
from effectlog._tools.operator.run_notes import notes_about
from effectlog._tools.operator.workers import workers_of
from effectlog.store.protocol import RunFilter


@pytest.mark.timed
async def test_a_killed_worker_is_followed_within_a_tenth_of_a_second(field: Field, log: EffectLog) -> None:
    took = []
    for _ in range(2):
        field.worker()
    for n in range(5):
        run = await log.enqueue(two, f"run {n}", 0.2)
        (first,) = field.wait_for(lambda all_, n=n: f"run {n}:1" in [r.what for r in all_])[-1:]
        await completed(run, 1)
        killed = field.process(first.pid).kill()
        assert await run.result(10) == f"run {n}:2"
        record = await run.record()
        assert [attempt.outcome for attempt in record.attempts] == [
            AttemptOutcome.EXPIRED,
            AttemptOutcome.SUCCEEDED,
        ]
        began = record.attempts[1].started_at.timestamp() - time.time() + time.monotonic()
        took.append(began - killed)
        field.worker()
    print(f"taken over {', '.join(f'{seconds * 1000:.0f}' for seconds in took)} ms after the kill")
    # On a busy machine a commit alone may take as long.
    assert min(took) < 0.1, took
    assert sorted(took)[2] < 0.15, took
    assert [effect.requests for effect in record.effects] == [1, 1]


async def test_a_live_worker_takes_over_fifty_runs_of_a_killed_one(field: Field, log: EffectLog) -> None:
    doomed = field.worker()
    runs = await log.enqueue_many(stays_once, [(str(n),) for n in range(50)])
    field.worker()
    await asyncio.gather(*(completed(run, 1) for run in runs))
    doomed.kill()
    assert await asyncio.gather(*(run.result(20) for run in runs)) == [f"{n}:2" for n in range(50)]
    assert sorted(field.whats()) == sorted(f"{n}:{m}" for n in range(50) for m in (1, 2))


async def test_runs_of_the_only_worker_go_on_with_the_next_one(field: Field, log: EffectLog) -> None:
    doomed = field.worker()
    run = await log.enqueue(stays_once, "a")
    await completed(run, 1)
    doomed.kill()
    assert (await run.record()).state is RunState.RUNNING
    field.worker()
    assert await run.result(10) == "a:2"
    assert field.whats() == ["a:1", "a:2"]


async def test_a_killed_worker_is_forgotten_after_a_takeover_that_ends_late(
    field: Field, log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(takeover, "PROMPT", 0.0)
    engine, doomed = log.run_service.engine, field.worker()
    run = await log.enqueue(stays_once, "a")
    await completed(run, 1)
    async with log.worker(), asyncio.timeout(20):  # The upkeep would forget it only after a minute.
        await (await log.enqueue(quick, "b")).result()
        await asyncio.to_thread(doomed.kill)
        assert await run.result() == "a:2"
        await eventually(
            lambda: engine.read(engine.store.workers()),
            lambda workers: [row.pid for row in workers] == [os.getpid()],
        )


async def test_a_worker_that_claims_and_dies_during_a_cleanup_is_still_known_to_be_dead(
    field: Field, log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, doomed = log.run_service.engine, field.worker()
    await reported(log)
    asks, killed, cleaned = threading.Event(), threading.Event(), asyncio.Event()
    dead, claim_round = engine.store.liveness.dead, ClaimLoop._round

    async def dead_after_the_kill(owners: frozenset[str]) -> frozenset[str]:
        asks.set()
        assert await asyncio.to_thread(killed.wait, 20)
        return await dead(owners)

    async def forget(*arguments: Any) -> None:
        await takeover.forget_owners(*arguments)
        cleaned.set()

    async def round_after_the_cleanup(self: ClaimLoop) -> float:
        await cleaned.wait()
        return await claim_round(self)

    monkeypatch.setattr(engine.store.liveness, "dead", dead_after_the_kill)
    monkeypatch.setattr(maintenance, "forget_owners", forget)
    monkeypatch.setattr(ClaimLoop, "_round", round_after_the_cleanup)
    async with log.worker(), EffectLog(field.db) as caller:
        assert await asyncio.to_thread(asks.wait, 20)
        run = await caller.enqueue(stays_once, "a")
        await completed(run, 1)
        await asyncio.to_thread(doomed.kill)
        killed.set()
        assert await run.result(10) == "a:2"  # Without the proof of death, it waits 30 s for the lease.


def _stop_outside_transactions(field: Field, process: Process) -> None:
    """One that is stopped inside a transaction keeps SQLite's write lock, and then nobody can do anything."""
    while True:
        process.signal(signal.SIGSTOP)
        with closing(sqlite3.connect(field.db, timeout=0.2, isolation_level=None)) as db:
            try:
                db.execute("BEGIN IMMEDIATE")
            except sqlite3.OperationalError:
                process.signal(signal.SIGCONT)
                time.sleep(0.01)
            else:
                db.execute("ROLLBACK")
                return


@pytest.mark.timed
async def test_a_stopped_worker_is_followed_when_its_lease_ends_and_not_before(
    field: Field, log: EffectLog
) -> None:
    for _ in range(2):
        field.worker(lease=1.5)
    run = await log.enqueue(slow, "a", 1.2)
    (first,) = field.wait_for(lambda all_: len(all_) == 1)
    stopped = field.process(first.pid)
    _stop_outside_transactions(field, stopped)
    await asyncio.sleep(0.2)
    with closing(sqlite3.connect(field.db)) as db:
        ((expires,),) = db.execute("SELECT lease_expires FROM effectlog_runs").fetchall()
    assert expires > time.monotonic(), "the test was too slow to read the lease in time"
    second = field.wait_for(lambda all_: len(all_) == 2)[1]
    print(f"taken over {(second.at - expires) * 1000:.0f} ms after the lease had ended")
    assert 0 <= second.at - expires <= 0.5, second.at - expires
    stopped.signal(signal.SIGCONT)
    assert await run.result(10) == "a"
    record = await run.record()
    assert [attempt.outcome for attempt in record.attempts] == [
        AttemptOutcome.EXPIRED,
        AttemptOutcome.SUCCEEDED,
    ]
    assert await (await log.enqueue(quick, "still works")).result(10) == "still works"


async def test_an_interrupted_run_of_a_task_for_one_attempt_is_not_executed_again_by_anyone(
    field: Field, log: EffectLog
) -> None:
    doomed = field.worker()
    bystander = field.worker(tasks=["quick"])
    run = await log.enqueue(once, "a", 5.0)
    field.wait_for(lambda all_: len(all_) == 1)
    doomed.kill()
    await eventually(run.record, lambda record: record.state is not RunState.RUNNING)
    # Whoever took it over need not have known the task; who does must not execute it.
    bystander.kill()
    field.worker()

    def is_dead_letter(record) -> bool:
        assert record.dead_letter or record.state in (RunState.PENDING, RunState.RUNNING)
        return record.dead_letter

    record = await eventually(run.record, is_dead_letter)
    assert record.error is not None
    assert "worker lost" in record.error.message
    assert field.whats() == ["a"]


# Danger: workers are killed, stopped, drained and restarted, and doctor and the lists tell of those that
# once were.

PATIENCE = 25.0
LEASE = 120.0
"""Seconds that no test lasts: what becomes of a lease that ends is told elsewhere."""
AT_ONCE = 0.2
"""Seconds, on a machine that does nothing else meanwhile."""
BUSY = ["live"] * 2 + ["killed"] * 6 + ["stopped"]
IDLE = ["live"] * 3 + ["killed"] + ["stopped"] * 2 + ["drained"] * 2 + ["killed, restarted"] * 2
IDLE += ["drained, restarted"]


class Fleet:
    """Workers on one store, each a process, and what became of each."""

    def __init__(self, url: str, log: EffectLog) -> None:
        self.url = url
        self.log = log
        self.members: list[Member] = []

    def start(self, *fates: str) -> list[Member]:
        new = [Member(self.url, f"{fate} {len(self.members) + n}", fate) for n, fate in enumerate(fates)]
        self.members += new
        for member in new:
            member.ready()
        return new

    @property
    def pids(self) -> set[int]:
        """Those of the processes that are there, stopped ones included."""
        return {member.pid for member in self.members if member.process.is_alive()}

    def kill(self, members: Iterable[Member]) -> None:
        for member in [member for member in members if member.process.is_alive()]:
            member.fate = "killed"
            member.meet_fate()

    def end(self) -> None:
        for member in self.members:
            member.process.kill()
            member.process.join()
            member.process.close()
            member.pipe.close()


class Member:
    """One worker's process."""

    def __init__(self, url: str, name: str, fate: str) -> None:
        self.name, self.fate = name, fate
        self.pipe, theirs = prepared().Pipe()
        arguments = (url, name, LEASE, theirs)
        self.process = prepared().Process(target=held_worker.main, args=arguments, daemon=True)
        self.process.start()
        theirs.close()

    @property
    def pid(self) -> int:
        assert self.process.pid is not None
        return self.process.pid

    def ready(self) -> None:
        assert self.pipe.poll(PATIENCE), f"{self.name} never became ready"
        assert self.pipe.recv() == "ready"

    def meet_fate(self) -> None:
        if "killed" in self.fate:
            os.kill(self.pid, signal.SIGKILL)
            self.process.join(PATIENCE)
        elif self.fate == "stopped":
            self.pipe.send("stop")
            while (
                Path(f"/proc/{self.pid}/stat").read_text(encoding="ascii").rpartition(")")[2].split()[0]
                != "T"
            ):
                pass
        elif "drained" in self.fate:
            self.pipe.send("leave")
            self.process.join(PATIENCE)


@dataclass
class Said:
    """What is said of a store at one moment, and the seconds that it took to find out."""

    doctor: Health
    notes: dict[str, str] = field(default_factory=dict)
    took: float = 0.0


def slowed() -> float:
    """How many times longer than on a machine of its own a computation takes just now."""
    began, used = time.monotonic(), time.process_time()
    while time.process_time() - used < 0.05:
        pass
    return max(1.0, (time.monotonic() - began) / 0.05)


async def said(service: RunService) -> Said:
    async def look() -> dict[str, str]:
        found = await service.find(RunFilter(RunState.RUNNING))
        notes = await notes_about(service, found)
        return {run.row.id: notes.about(run) for run in found}

    took: dict[str, float] = {}

    async def timed(name: str, call: Callable[[], Awaitable[Any]]) -> Any:
        """The best of three: on a machine that does something else meanwhile it takes longer for that."""
        for _ in range(3):
            began = time.monotonic()
            result = await call()
            took[name] = min(took.get(name, PATIENCE), time.monotonic() - began)
        return result

    doctor = await timed("doctor", lambda: examine(service, timedelta(days=7)))
    notes = await timed("runs", look)
    await timed("workers", lambda: workers_of(service))
    return Said(doctor, notes, max(took.values()) / slowed())


def untrue(fleet: Fleet, found: Said) -> list[str]:
    """What was said and is not so."""
    there, wrong = fleet.pids, []
    names = {member.name for member in fleet.members if member.pid in there}
    for worker in found.doctor.workers:
        if worker.alive != (worker.pid in there):
            wrong.append(f"{worker.name} is said to be {'alive' if worker.alive else 'gone'}")
    missing = there - {worker.pid for worker in found.doctor.workers}
    wrong += [f"process {pid} is not listed" for pid in missing]
    drained = {member.pid for member in fleet.members if "drained" in member.fate} - there
    wrong += [f"{worker.name} has left" for worker in found.doctor.workers if worker.pid in drained]
    for note in found.notes.values():
        worker = note.partition(" on ")[2].partition(", in ")[0]
        if note.removesuffix("; lost its owner") != "in doubt: hold" and worker not in names:
            wrong.append(f"a run is said to run {note}")
    return wrong


def owners(found: Said) -> Counter[str]:
    """By which workers the runs are said to be executed; their names begin with their fate."""
    return Counter(note.partition(" on ")[2].split(" ")[0] for note in found.notes.values())


def waiting(found: Said) -> int:
    """Runs that nobody executes: some worker may have ended the attempt of a dead one before it died
    itself."""
    return len(found.doctor.stuck) + found.doctor.states.get(RunState.PENDING, 0)


@pytest.fixture(params=["sqlite", "postgres"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "postgres":
        return str(request.getfixturevalue("postgres_database"))
    return str(tmp_path / "runs.db")


@pytest.fixture
async def fleet(url: str) -> AsyncIterator[Fleet]:
    async with AsyncExitStack() as stack:
        log = await stack.enter_async_context(EffectLog(url, check_store=False))
        fleet = Fleet(url, log)
        stack.callback(fleet.end)
        yield fleet


async def settled(fleet: Fleet, enough: Callable[[Said], bool]) -> Said:
    """What is said once it is true and enough; a new worker's first report, and a takeover, may take a
    moment."""
    deadline = time.monotonic() + PATIENCE
    while untrue(fleet, found := await said(fleet.log.run_service)) or not enough(found):
        assert time.monotonic() < deadline, (untrue(fleet, found), found.notes, found.doctor.problems)
    return found


@pytest.mark.slow
@pytest.mark.timed
async def test_what_is_said_of_twenty_workers_is_so_each_time_and_at_once(fleet: Fleet) -> None:
    await fleet.log.enqueue_many(held_worker.hold_on, [()] * len(BUSY))
    fleet.start(*BUSY)
    began = await settled(
        fleet, lambda found: sum(", in hold" in note for note in found.notes.values()) == len(BUSY)
    )
    fleet.start(*IDLE)
    assert len(fleet.members) == 20
    full = await settled(
        fleet, lambda found: untrue(fleet, found) == []
    )  # The first report may take a second.
    assert full.doctor.problems == began.doctor.problems == []

    # Those that die go last: until then the idle ones would take over for them.
    for member in sorted(fleet.members, key=lambda member: "killed" in member.fate):
        member.meet_fate()
    fleet.start(*["live"] * sum("restarted" in member.fate for member in fleet.members))
    # Six idle workers take over the runs of the six that are dead.
    after = await settled(fleet, lambda found: owners(found) == {"live": 8, "stopped": 1})
    assert after.doctor.problems == []

    fleet.kill(member for member in fleet.members if member.fate == "live")
    alone = await settled(fleet, lambda found: waiting(found) == 8)
    fleet.kill(fleet.members)
    nobody = await settled(fleet, lambda found: waiting(found) == 9)
    assert nobody.doctor.problems
    assert all("no worker is alive" in problem for problem in nobody.doctor.problems)

    fleet.start("live")
    again = await settled(fleet, lambda _: True)
    assert [worker.alive for worker in again.doctor.workers].count(True) == 1
    assert max(found.took for found in (full, after, alone, nobody)) < AT_ONCE
