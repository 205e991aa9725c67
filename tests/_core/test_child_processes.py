"""Danger: a task's process pool calls an effect. It is sent in every attempt, nothing is recorded or said.

Only where ``fork`` starts the processes do they inherit the attempt. Plain calls in other processes go on.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import tempfile
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pool_app
import pytest
from joblib.externals.loky import reusable_executor

from effectlog import EffectLog, durable_task


@pytest.fixture(autouse=True)
def no_processes_left() -> Iterator[None]:
    yield
    if reusable_executor._executor is not None:
        reusable_executor._executor.shutdown(wait=True)


@pytest.fixture
def sent(tmp_path: Path) -> str:
    (tmp_path / "sent").touch()
    return str(tmp_path / "sent")


def count(sent: str) -> int:
    return Path(sent).read_text().count("paid")


@pytest.mark.parametrize("way", ["by_executor", "by_forkserver", "by_pool", "by_process", "by_joblib"])
async def test_it_is_refused_whatever_starts_the_processes(way: str, sent: str) -> None:
    async with EffectLog(":memory:") as log:
        told = await log.run(pool_app.hand_over, way, sent)
    assert told.startswith("ConfigurationError: effect pool_app.pay was called in a process that a task has")
    assert "call the effect in the task" in told
    assert count(sent) == 0


async def test_a_plain_call_goes_on_in_every_process(sent: str) -> None:
    """As in the workers of a web server; and in joblib's, which a task may have started before."""
    async with EffectLog(":memory:") as log:
        await log.run(pool_app.hand_over, "by_joblib", sent)
        assert count(sent) == 0
        assert await asyncio.to_thread(pool_app.by_joblib, sent) == "paid"
        assert await asyncio.to_thread(pool_app.by_executor, sent) == "paid"


async def test_what_an_effect_calls_elsewhere_is_a_part_of_it(sent: str) -> None:
    async with EffectLog(":memory:") as log:
        assert await log.run(pool_app.hand_over, "pay_elsewhere", sent) == "paid"
    assert count(sent) == 1


async def test_a_pool_that_was_there_before_the_task_gets_a_warning(sent: str) -> None:
    """It may be at work for the task, or for whoever else has it."""
    with pool_app.SPAWN.Pool(1) as pool:

        @durable_task(name="later than its pool")
        def late() -> str:
            return pool.apply(pool_app.work, (sent,))

        await asyncio.to_thread(pool.apply, len, ("",))
        async with EffectLog(":memory:") as log:
            told = await log.run(late)
        assert told.startswith(
            "paid effect pool_app.pay was called outside any attempt in a process whose parent"
        )
        assert pool.apply(pool_app.work, (sent,)) == "paid"


async def test_processes_start_where_no_temporary_folder_can_be_written(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """As in a container whose root is read-only, or on a full disk: there nothing is told to them."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "none"))
    inherited: dict[str, object] = vars(multiprocessing.current_process())["_config"]
    monkeypatch.delitem(inherited, "effectlog", raising=False)  # As where none was started yet.

    @durable_task(name="count")
    def count_elsewhere() -> int:
        with ProcessPoolExecutor(1, mp_context=pool_app.SPAWN) as pool:
            return pool.submit(len, "lamp").result()

    async with EffectLog(":memory:") as log:
        assert await log.run(count_elsewhere) == 4
