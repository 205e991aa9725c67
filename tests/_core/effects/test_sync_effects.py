"""Danger: a sync effect in an async task makes a worker's runs go one after the other, and nobody says
why."""

from __future__ import annotations

import asyncio
import inspect
import time
import warnings
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from effectlog import EffectLog, EffectLogWarning, Retry, durable_task, effect

SECONDS = 0.15
RUNS = 4


@effect(key="blocks", name="felt.blocks")
def blocks() -> None:
    time.sleep(SECONDS)


@durable_task(name="felt.calls")
async def calls() -> None:
    blocks()  # the line that is meant


@effect(key="short", name="felt.short")
def short() -> None:
    time.sleep(0.001)


@durable_task(name="felt.calls short")
async def calls_short() -> None:
    short()


@durable_task(name="felt.calls in a thread")
async def calls_in_a_thread() -> None:
    await asyncio.to_thread(blocks_elsewhere)


@effect(key="elsewhere", name="felt.elsewhere")
def blocks_elsewhere() -> None:
    time.sleep(SECONDS)


@durable_task(name="felt.sync task")
def sync_task() -> None:
    blocks_elsewhere()


async def told(path: Path, task: object, runs: int = RUNS) -> list[warnings.WarningMessage]:
    async with EffectLog(path) as log:
        made = [await log.enqueue(task) for _ in range(runs)]  # type: ignore[arg-type]
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", EffectLogWarning)
            async with log.worker():
                await asyncio.gather(*(run.result(timeout=30) for run in made))
    return [warning for warning in caught if "had to wait" in str(warning.message)]


async def test_a_sync_effect_that_blocks_other_runs_warns_once_at_the_call(tmp_path: Path) -> None:
    assert await told(tmp_path / "alone.db", calls, runs=1) == [], "nobody else felt it"
    (warning,) = await told(tmp_path / "runs.db", calls)
    message = str(warning.message)
    assert "sync effect felt.blocks was called in async task felt.calls" in message
    assert "other run" in message
    assert "'async def'" in message
    assert "asyncio.to_thread" in message
    assert warning.filename == __file__
    lines, first = inspect.getsourcelines(inspect.unwrap(calls))
    assert "the line that is meant" in lines[warning.lineno - first]


async def test_a_short_block_is_not_warned_of(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=count(step=0.09).__next__)  # Each call takes 0.09 s, on any machine.
    for module in ("effects.dispatch", "effects.call_warnings"):
        monkeypatch.setattr(f"effectlog._core.{module}.time", clock)
    assert await told(tmp_path / "runs.db", calls_short) == []


async def test_a_sync_effect_on_a_thread_gets_no_blocking_warning(tmp_path: Path) -> None:
    for number, task in enumerate((calls_in_a_thread, sync_task)):
        assert await told(tmp_path / f"{number}.db", task) == []


@effect(key="pauses:{name}", name="felt.pauses", retry=Retry(max_attempts=2, delay=SECONDS, jitter=0))
def pauses(name: str) -> None:
    if name not in tried:
        tried.append(name)
        raise ConnectionError("no answer")


@durable_task(name="felt.calls what pauses")
async def calls_what_pauses() -> None:
    pauses(str(len(tried)))


tried: list[str] = []


async def test_a_sync_effects_retry_delay_gets_the_blocking_warning(tmp_path: Path) -> None:
    (warning,) = await told(tmp_path / "runs.db", calls_what_pauses)
    assert "felt.pauses" in str(warning.message)
