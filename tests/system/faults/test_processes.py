"""Danger: processes that share one file fail with "database is locked", though each writes for a moment
only."""

from __future__ import annotations

import asyncio
import json
import random
import re
import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import fault_app
import pytest
from support import APPS
from support.fault_processes import Crew, judge, left, requests_made, whole
from support.polling import eventually

from effectlog import EffectLog, NotApplied, Retry, RunState, durable_task, effect, signal
from effectlog.testing import CountingDestination
from effectlog.testing.conformance import GUARANTEES
from effectlog.testing.destinations import Fault


@pytest.fixture
def writers(tmp_path):
    writers = Crew(tmp_path / "runs.db")
    yield writers
    writers.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "seconds", [pytest.param(2.5), pytest.param(60.0, marks=[pytest.mark.long, pytest.mark.timeout(180)])]
)
def test_eight_processes_of_four_tasks_never_see_a_lock(writers: Crew, seconds: float) -> None:
    for _ in range(8):
        writers.start("mix", seconds=seconds, tasks=4)
    ended = {writers.wait(pid) for pid in list(writers.alive)}
    assert ended == {0}, writers.errors()
    assert "locked" not in writers.errors()
    with closing(sqlite3.connect(writers.db)) as connection:
        states = connection.execute("SELECT state, count(*) FROM effectlog_runs GROUP BY state").fetchall()
    assert [state for state, _ in states] == ["succeeded"]
    assert states[0][1] >= 8 * 4
    print(f"{states[0][1]} runs of 3 effects in {seconds} s")
    assert whole(writers.db)


# Danger: a process forks while a thread of the log holds a lock, and the child waits for it for ever.

FORK_PROGRAM = APPS / "fork_program.py"


@pytest.mark.slow
@pytest.mark.parametrize("forks", [12, pytest.param(300, marks=[pytest.mark.long, pytest.mark.timeout(300)])])
def test_a_child_forked_in_the_middle_of_writes_works_with_a_log_of_its_own(tmp_path, forks: int) -> None:
    db = tmp_path / "runs.db"
    done = subprocess.run(
        [sys.executable, str(FORK_PROGRAM), str(db), str(forks)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == [0] * forks, done.stderr
    assert whole(db)
    with closing(sqlite3.connect(db)) as connection:
        keys = "SELECT count(*) FROM effectlog_runs WHERE idempotency_key LIKE 'child-%'"
        assert connection.execute(keys).fetchall() == [(forks,)]


# Danger: somebody checks the store of a running shop, and the check claims, ends or leaves something.

go_on = threading.Event()
requested: list[str] = []


@effect(key="{what}", in_doubt="hold")
async def act(what: str) -> str:
    requested.append(what)
    if what == "held":
        raise ConnectionError("no answer")
    while what == "running" and not go_on.is_set():
        await asyncio.sleep(0.01)
    return what


@signal(key="asked")
async def asked() -> str:
    raise NotImplementedError


@durable_task(retry=Retry(max_attempts=1), on="shop.event")
async def acts(what: str) -> str:
    if what == "failed":
        raise ValueError(what)
    if what == "waiting":
        await asked()
    return await act(what)


def dump(path: Path) -> dict[str, list[tuple[Any, ...]]]:
    """Everything in the store but signs of life."""
    with closing(sqlite3.connect(path)) as connection:
        connection.row_factory = sqlite3.Row
        tables = [
            name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")
        ]
        return {
            table: sorted(
                tuple((name, row[name]) for name in tuple(row.keys()) if name not in ("lease_expires", "seq"))
                for row in connection.execute(f"SELECT * FROM {table}")
            )
            for table in tables
            if table.startswith("effectlog_")
            and table not in ("effectlog_workers", "effectlog_subscriptions")
        }


async def settled(log: EffectLog, state: RunState) -> None:
    await eventually(lambda: log.list_runs(state=state), timeout=15)


@pytest.mark.slow
async def test_a_whole_check_beside_a_worker_changes_nothing(tmp_path: Path) -> None:
    path = tmp_path / "shop.db"
    go_on.clear()
    async with EffectLog(path) as log, log.worker():
        whats = ["held", "failed", "succeeded", "waiting", "running"]
        runs = {what: await log.enqueue(acts.with_options(idempotency_key=what), what) for what in whats}
        runs["pending"] = await log.enqueue(acts.with_options(delay=3600.0), "pending")
        runs["cancelled"] = await log.enqueue(acts.with_options(delay=3600.0), "cancelled")
        await runs["cancelled"].cancel()
        for state in RunState:
            await settled(log, state)
        before = dump(path)
        requests = list(requested)
        command = [sys.executable, "-m", "effectlog", "check-store", str(path)]
        check = await asyncio.create_subprocess_exec(*command, stdout=-1, stderr=-1)
        out, err = await check.communicate()
        assert (check.returncode, err) == (0, b""), (out, err)
        given = re.findall(r"^given +(.+)$", out.decode(), re.MULTILINE)
        assert given == [guarantee.name for guarantee in GUARANTEES]
        assert dump(path) == before
        assert requested == requests
        assert len(await log.emit("shop.event", "pending")) == 1, (
            "the check left a subscriber to somebody's event"
        )
        # And the shop is still open.
        go_on.set()
        assert await runs["running"].result(15) == "running"
        await log.resolve(runs["held"].id, "held", NotApplied(), by="test")
        fresh = await log.enqueue(acts, "fresh")
        assert await fresh.result(15) == "fresh"


# Danger: among thousands of kills at random moments, one loses a run or sends a recorded effect again.

WORKERS = 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("runs", "between"),
    [
        pytest.param(60, (0.2, 0.5)),
        pytest.param(5000, (0.05, 0.6), marks=[pytest.mark.long, pytest.mark.timeout(1200)]),
    ],
)
async def test_every_run_is_done_and_every_second_request_is_a_kills(
    crew: Crew, destination: CountingDestination, runs: int, between: tuple[float, float]
) -> None:
    chance = random.Random(runs)
    async with EffectLog(crew.db) as log:
        await log.enqueue_many(fault_app.sends, [()] * runs)
        # A few random kills can all miss the requests, so the first kill waits for one that gets no answer.
        destination.next_request(Fault(delay_after=60.0))
        first = crew.start("work", lease=5.0, concurrency=4)
        destination.wait_for_effects(1, timeout=30.0)
        crew.kill(first)
        for _ in range(WORKERS):
            crew.start("work", lease=5.0, concurrency=4)
        while unfinished := await left(log):
            time.sleep(chance.uniform(*between))
            if unfinished > 2 * WORKERS:
                crew.kill(chance.choice(crew.alive))
                crew.start("work", lease=5.0, concurrency=4)
        crew.stop_all()
        records = await log.list_runs(limit=runs)
        inside = judge(records, destination)
        print(f"{len(crew.killed)} kills, {len(inside)} requests hit; {len(destination.requests())} requests")
        assert inside, "no kill hit a request, so nothing was tried"
        assert {extra.pid for extra in inside} <= crew.killed, "repeated though its process was alive"
        made = requests_made(destination)
        for record in records:
            for recorded in record.effects:
                attempts = [attempt for attempt, _ in made[record.id, recorded.key]]
                # The last request is the one whose answer is recorded, so none was made after the record.
                assert attempts == sorted(attempts), (record.id, recorded.key)
                assert attempts[-1] == recorded.attempt, (record.id, recorded.key)
    assert whole(crew.db)
