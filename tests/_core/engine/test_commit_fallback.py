"""After a failure the engine's loop commits in place of the store's own thread: until that is dealt with,
and no longer."""

import asyncio
import contextlib
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from support.failing_store import FailingStore

from effectlog import EffectLog, StoreClosed, StoreError, durable_task
from effectlog.store import commands as c


@durable_task
def note(text: str) -> str:
    return text


async def test_the_stores_thread_commits_again_after_a_failure(store: FailingStore) -> None:
    left = [2]

    def fail(_: Any) -> Exception | None:
        left[0] -= 1
        return StoreError("busy for a moment", transient=True) if left[0] >= 0 else None

    async with EffectLog(store, check_store=False) as log:
        engine = log.run_service.engine
        store.fail = fail
        for _ in range(2):
            with contextlib.suppress(StoreError):  # A caller that gave no time to try again is told at once.
                await engine.commit(c.RemoveWorker("nobody"))
        assert left == [0]
        before = store.on_thread
        for text in ("a", "b", "c"):
            await log.enqueue(note, text)
        assert store.on_thread - before == (0 if store.awaited else 3)


async def test_a_failure_just_after_the_loop_has_looked_is_not_overtaken(tmp_path: Path) -> None:
    store = FailingStore(str(tmp_path / "runs.db"))
    inside, looked, open_at_failure = threading.Event(), threading.Event(), []

    def fail_once(commands: Any) -> Exception | None:
        if inside.is_set() or c.RemoveWorker("first") not in commands:
            return None
        inside.set()
        looked.wait(20)
        return StoreError("busy for a moment", transient=True)

    def look_too_early() -> Any:
        failure = take_failure()
        if failure is not None:
            open_at_failure.append(engine._fast.is_open)
        elif inside.is_set() and not looked.is_set():
            looked.set()
            while engine._fast.is_open:
                time.sleep(0.001)
        return failure

    async with EffectLog(store, check_store=False) as log:
        engine, store.fail = log.run_service.engine, fail_once
        take_failure, engine._fast.take_failure = engine._fast.take_failure, look_too_early
        how = {"until": time.monotonic() + 20, "chain": c.Chain()}
        first = engine.submit(c.RemoveWorker("first"), **how)
        assert await asyncio.to_thread(inside.wait, 20)
        second = engine.submit(c.RemoveWorker("second"), **how)
        with engine._queue.lock:
            engine._signal_soon()  # As a close does, or a submission while the fast path was paused.
        await asyncio.wait_for(asyncio.gather(first, second), 20)
    assert [one.owner for one in store.applied if isinstance(one, c.RemoveWorker)] == ["first", "second"]
    assert open_at_failure == [False], "the fast path went on before its failure was handled"


async def test_a_defect_of_ours_leaves_nobody_waiting(
    store: FailingStore, recwarn: pytest.WarningsRecorder
) -> None:
    def defect(*_: Any) -> None:
        raise ZeroDivisionError

    async with EffectLog(store, check_store=False) as log:
        log.run_service.engine.post(c.RemoveWorker("nobody"), until=0.0, resolve=defect)
        with pytest.raises(StoreClosed):
            for _ in range(1000):  # What was handed in before the defect was hit may still be answered.
                await asyncio.wait_for(log.enqueue(note, "x"), 10)
    recwarn.clear()
