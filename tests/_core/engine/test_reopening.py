"""``open()`` may be repeated, and opens once per process. A second ``with`` block is refused."""

import asyncio
import gc
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from effectlog import ConfigurationError, EffectLog, StoreError, durable_task
from effectlog.store.sqlite import SqliteStore


@durable_task
def nothing() -> int:
    return 1


async def test_the_second_opening_is_refused_and_the_first_goes_on(tmp_path: Path) -> None:
    log = EffectLog(tmp_path / "runs.db", check_store=False)
    async with log:
        with pytest.raises(ConfigurationError, match="is open already"):
            async with log:
                pytest.fail("it was opened twice")
        assert await log.run(nothing) == 1
    async with log:  # One after the other is another matter.
        assert await log.run(nothing) == 1


def test_the_same_without_a_loop(tmp_path: Path) -> None:
    log = EffectLog(tmp_path / "runs.db", check_store=False)
    with log:
        with pytest.raises(ConfigurationError, match="is open already"), log:
            pytest.fail("it was opened twice")
        assert log.sync.run(nothing) == 1


class GatedStore(SqliteStore):
    """Counts its openings, each of which waits for the gate."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.openings = 0
        self.reached, self.gate = threading.Event(), threading.Event()

    async def open(self) -> None:
        self.openings += 1
        self.reached.set()
        await asyncio.to_thread(self.gate.wait)
        await super().open()


def open_and_run_in_threads(log: EffectLog) -> list[int]:
    together = threading.Barrier(8)

    def use(_: int) -> int:
        together.wait()
        return log.sync.open().sync.run(nothing)

    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(use, range(8)))


def test_racing_threads_open_it_once_and_each_can_use_it_at_once(tmp_path: Path) -> None:
    store = GatedStore(tmp_path / "runs.db")
    store.gate.set()
    log = EffectLog(store)
    assert open_and_run_in_threads(log) == [1] * 8
    log.sync.close()
    assert store.openings == 1
    assert repr(log).endswith("closed>")


async def test_waiting_callers_share_a_failure_and_the_next_call_tries_again(tmp_path: Path) -> None:
    store = GatedStore(tmp_path / "missing" / "runs.db")
    log = EffectLog(store)
    callers = asyncio.gather(log.open(), log.open(), log.open(), return_exceptions=True)
    await asyncio.to_thread(store.reached.wait)
    store.gate.set()
    assert [isinstance(outcome, StoreError) for outcome in await callers] == [True] * 3
    assert store.openings == 1
    (tmp_path / "missing").mkdir()
    assert await (await log.open()).run(nothing) == 1
    await log.close()


@pytest.mark.parametrize("cancelled", [0, 1], ids=["the first", "a later one"])
async def test_a_cancelled_caller_does_not_fail_the_others(tmp_path: Path, cancelled: int) -> None:
    store = GatedStore(tmp_path / "runs.db")
    log = EffectLog(store)
    callers = [asyncio.create_task(log.open()) for _ in range(3)]
    await asyncio.to_thread(store.reached.wait)
    callers.pop(cancelled).cancel()
    store.gate.set()
    assert await asyncio.gather(*callers) == [log, log]
    assert await log.run(nothing) == 1
    await log.close()


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_forked_children_open_the_inherited_log_for_themselves(
    kind: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """As the workers of gunicorn --preload do."""
    store = request.getfixturevalue("postgres_database") if kind == "postgres" else tmp_path / "runs.db"
    with EffectLog(store) as log, log.sync.worker():
        assert log.sync.run(nothing) == 1
        for _ in range(2):
            if (pid := os.fork()) == 0:
                status = 1
                try:
                    assert open_and_run_in_threads(log) == [1] * 8
                    gc.collect()
                    assert log.sync.run(nothing) == 1
                    log.sync.close()
                    status = 0
                finally:
                    os._exit(status)
            assert os.waitpid(pid, 0)[1] == 0
        assert log.sync.enqueue(nothing).result(10) == 1
        assert len(log.sync.list_runs(state="succeeded")) == 20
