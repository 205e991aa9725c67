"""Danger: one SIGTERM, then SIGKILL after ten seconds: what a drain still executes counts as a crash, or the
limit that it was given is not kept."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from support.polling import eventually, eventually_sync
from support.worker_processes import Field
from worker_app import idle, idle_on_a_thread, slow

from effectlog import AttemptOutcome, ConfigurationError, EffectLog, Run, RunRecord, RunState, durable_task
from effectlog._core.execution.drain import MARK_AFTER

DOCKER_WAITS = 10.0
SOON = 20.0
"""Seconds, on a busy machine: what is executed takes 60, and so does a lease."""


@pytest.fixture(params=["sqlite", "postgresql"])
def field(field: Field, request: pytest.FixtureRequest) -> Field:
    if request.param == "postgresql":
        field.db = request.getfixturevalue("postgres_database")
    return field


@durable_task(name="sleeps through a drain")
async def sleeps(seconds: float) -> None:
    await asyncio.sleep(seconds)


async def executed(run: Run[Any]) -> None:
    await eventually(run.record, lambda record: record.state is RunState.RUNNING, interval=0.005)


async def released(run: Run[Any]) -> RunRecord:
    """Its record, which says that no attempt was used up: ``Retry`` counts errors, timeouts and crashes."""
    record = await run.record()
    assert [attempt.outcome for attempt in record.attempts] == [AttemptOutcome.RELEASED]
    return record


@pytest.mark.parametrize("task", [idle, idle_on_a_thread], ids=["a coroutine", "a thread"])
async def test_one_signal_is_enough_where_no_request_is_under_way(field: Field, task: Any) -> None:
    async with EffectLog(field.db) as log:
        leaving = field.worker(drain=timedelta(seconds=0.2), lease=60)
        run = await log.enqueue(task, "a", 60.0)
        await asyncio.to_thread(field.wait_for, lambda all_: len(all_) == 1)
        told = leaving.signal(signal.SIGTERM)
        assert await asyncio.to_thread(leaving.wait) == 0
        assert time.monotonic() - told < SOON
        field.worker(lease=60)
        again = await asyncio.to_thread(field.wait_for, lambda all_: len(all_) == 2)
        assert again[1].at - told < SOON, "it waited for the lease"
        assert (await run.record()).attempts[0].outcome is AttemptOutcome.RELEASED, "it counted as a crash"


def test_what_runs_is_marked_before_docker_kills() -> None:
    assert MARK_AFTER + 1 < DOCKER_WAITS


async def test_a_second_signal_does_not_wait_for_the_limit(field: Field) -> None:
    async with EffectLog(field.db) as log:
        leaving = field.worker(drain=60)
        run = await log.enqueue(slow, "a", 60.0)
        await asyncio.to_thread(field.wait_for, lambda all_: len(all_) == 1)
        told = leaving.signal(signal.SIGTERM)
        leaving.signal(signal.SIGINT)
        assert await asyncio.to_thread(leaving.wait) == 0
        assert time.monotonic() - told < SOON
        await released(run)


async def test_leaving_a_block_drains_for_as_long_as_it_was_told(field: Field) -> None:
    async with EffectLog(field.db) as log:
        async with log.worker():
            finished = await log.enqueue(sleeps, 0.3)
            await executed(finished)
        assert (await finished.record()).state is RunState.SUCCEEDED, "nobody named a limit"
        async with log.worker(drain=timedelta(milliseconds=50)):
            run = await log.enqueue(sleeps, 60.0)
            await executed(run)
        assert (await released(run)).state is RunState.PENDING


async def test_a_limit_of_the_worker_holds_where_serve_names_none(tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "runs.db") as log:
        for worker, named in ((log.worker(drain=0.05), None), (log.worker(), 0.05)):
            run = await log.enqueue(sleeps, 60.0)
            serving = asyncio.ensure_future(worker.serve(drain=named))
            await executed(run)
            os.kill(os.getpid(), signal.SIGTERM)
            await asyncio.wait_for(serving, SOON)
            await released(run)
            await run.cancel()


def test_leaving_a_block_without_a_loop_has_the_same_limit(tmp_path: Path) -> None:
    with EffectLog(tmp_path / "runs.db") as log:
        with log.sync.worker(drain=0.05):
            run = log.sync.enqueue(sleeps, 60.0)
            eventually_sync(lambda: run.record().state is RunState.RUNNING, interval=0.005)
        assert [attempt.outcome for attempt in run.record().attempts] == [AttemptOutcome.RELEASED]


async def test_what_is_no_duration_is_refused_where_it_is_given(tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "runs.db") as log:
        for wrong in (-1, "8"):
            with pytest.raises(ConfigurationError, match=r"worker\(drain="):
                log.worker(drain=wrong)  # type: ignore[arg-type]
            with pytest.raises(ConfigurationError, match=r"serve\(drain="):
                await log.worker().serve(drain=wrong)  # type: ignore[arg-type]


AFTERWARDS = """
import asyncio, os, signal, sys, time
from effectlog import EffectLog
from effectlog._core.worker import shutdown

shutdown.LEAVE_WITHIN = 0.1

async def main():
    async with EffectLog(sys.argv[1]) as log:
        await log.worker().serve(drain=0.2, ready=lambda: os.kill(os.getpid(), signal.SIGTERM))
        await asyncio.sleep(1)  # What this program has to put away.

asyncio.run(main())
print("ended in order")
"""


def test_the_limit_is_for_the_drain_and_not_for_what_the_program_does_afterwards(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", AFTERWARDS, str(tmp_path / "runs.db")],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "ended in order\n"), done.stderr


WEB = """
import asyncio, os
from contextlib import asynccontextmanager
from fastapi import FastAPI
from effectlog import EffectLog, durable_task

@durable_task(name="endless")
async def endless() -> None:
    print("executes", flush=True)
    await asyncio.sleep(600)

@asynccontextmanager
async def lifespan(app):
    async with EffectLog("shop.db") as log, log.worker(drain=0.2):
        await log.enqueue(endless.with_options(idempotency_key="one"))
        yield

app = FastAPI(lifespan=lifespan)
"""


@contextmanager
def served(folder: Path) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "uvicorn", "web:app", "--reload", "--port", "0", "--log-level", "error"]
    with subprocess.Popen(
        command, cwd=folder, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as server:
        try:
            yield server
        finally:
            os.killpg(server.pid, signal.SIGKILL)


@pytest.mark.framework
async def test_a_web_server_that_reloads_restarts_within_the_limit(tmp_path: Path) -> None:
    pytest.importorskip("uvicorn")
    pytest.importorskip("fastapi")
    module = tmp_path / "web.py"
    module.write_text(WEB)
    with served(tmp_path) as server:
        assert server.stdout is not None
        assert await asyncio.to_thread(server.stdout.readline) == "executes\n"
        module.write_text(WEB + "\n# Changed.\n")
        edited = time.monotonic()
        assert await asyncio.to_thread(server.stdout.readline) == "executes\n", "by the next process"
        print(f"restarted within {time.monotonic() - edited:.1f} s")
    async with EffectLog(tmp_path / "shop.db") as log:
        (found,) = await log.list_runs(task="endless")
        attempts = (await (await log.get_run(found.id)).record()).attempts
        assert attempts[0].outcome is AttemptOutcome.RELEASED
