"""Danger: ``result()`` waits for a run that no live worker can execute, and says nothing for ever."""

from __future__ import annotations

import asyncio
import inspect
import time
import warnings
from pathlib import Path

import pytest
from support.bare_store import store
from support.polling import eventually, reported

from effectlog import EffectLog, EffectLogWarning, Run, durable_task
from effectlog._core.runs import situations, worker_warnings
from effectlog.store import commands as c
from effectlog.store.rows import StoredSummary

__all__ = ["store"]

AFTER = 0.1


@durable_task(name="unserved.wanted")
async def wanted(number: int) -> int:
    return number


@durable_task(name="unserved.other")
async def other() -> None: ...


@pytest.fixture(autouse=True)
def _soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_warnings, "AFTER", AFTER)


async def told(run: Run[int]) -> warnings.WarningMessage:
    """The one warning of a wait that somebody gives up."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", EffectLogWarning)
        waiting = asyncio.ensure_future(waits(run))
        await eventually(lambda: caught, timeout=20)
        waiting.cancel()
        await asyncio.wait({waiting})
    (warning,) = caught
    return warning


async def waits(run: Run[int]) -> int:
    return await run.result()  # the line that is meant


async def test_it_is_said_once_a_task_at_the_line_that_waits(store: str) -> None:
    async with EffectLog(store) as log:
        run = await log.enqueue(wanted, 1)
        warning = await told(run)
        message = str(warning.message)
        assert (
            f"result() waits for run {run.id}, and no live worker knows its task unserved.wanted" in message
        )
        assert warning.filename == __file__
        lines, first = inspect.getsourcelines(waits)
        assert "the line that is meant" in lines[warning.lineno - first]

        with pytest.raises(
            TimeoutError
        ):  # Nothing more: here a warning is an error, and its line in the log.
            await run.result(timeout=AFTER * 4)


async def test_live_workers_of_other_tasks_are_told_with_what_they_know(store: str) -> None:
    async with EffectLog(store) as log, log.worker(tasks=[other]):
        await reported(log)
        assert "the live workers know unserved.other" in str(
            (await told(await log.enqueue(wanted, 1))).message
        )


async def test_a_worker_that_shows_no_sign_of_life_counts_for_nothing(
    store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(situations, "SILENT_AFTER", -60.0)  # Every report is too old.
    async with EffectLog(store) as log:
        await log._engine.commit(
            c.ReportWorker("ghost", "ghost", "elsewhere", 1, 10, None, ("unserved.wanted",))
        )
        assert "no live worker" in str((await told(await log.enqueue(wanted, 1))).message)


async def test_who_can_be_served_is_not_told(store: str, caplog: pytest.LogCaptureFixture) -> None:
    """A busy worker, a run that is not due yet, and one that comes to its end in time."""
    go_on = asyncio.Event()

    @durable_task(name="unserved.busy")
    async def busy(number: int) -> int:
        await go_on.wait()
        return number

    async with EffectLog(store) as log:
        later = await log.enqueue(wanted.with_options(delay=60), 2)
        async with log.worker(concurrency=1, tasks=[busy]):
            await reported(log)
            runs = [await log.enqueue(busy, number) for number in range(2)]
            waiting = asyncio.gather(*(run.result() for run in runs))
            with pytest.raises(TimeoutError):
                await later.result(timeout=AFTER * 4)
            go_on.set()
            assert await waiting == [0, 1]
    assert "no live worker" not in caplog.text


def test_code_without_a_loop_is_told_at_its_own_line(tmp_path: Path) -> None:
    with EffectLog(tmp_path / "runs.db") as log:
        run = log.sync.enqueue(wanted, 1)
        with pytest.warns(EffectLogWarning, match="no live worker") as caught, pytest.raises(TimeoutError):
            run.result(timeout=AFTER * 10)
    assert [warning.filename for warning in caught] == [__file__]


async def test_thousands_that_wait_do_not_all_read_the_store_at_a_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_warnings, "_BETWEEN", 60.0)
    async with EffectLog(tmp_path / "runs.db") as log:
        looked: list[str] = []
        summary = log.run_service.summary

        async def noting(run_id: str) -> StoredSummary:
            looked.append(run_id)
            return await summary(run_id)

        monkeypatch.setattr(log.run_service, "summary", noting)
        runs = await log.enqueue_many(wanted.with_options(delay=3600), [(number,) for number in range(100)])
        waiting = [asyncio.ensure_future(run.result()) for run in runs]
        await eventually(lambda: looked)
        await asyncio.sleep(AFTER)  # The others' time has come by now.
        assert len(looked) == 1
        for one in waiting:
            one.cancel()
        await asyncio.wait(waiting)
        assert log.run_service.next_look <= time.monotonic() + 60.0, "others wait for looks that nobody takes"
