"""A command that arrives while the engine starts doesn't cost later commands their wake-up."""

import asyncio
import threading

import pytest
from support.dict_store import DictStore

from effectlog._core.engine.engine import Engine
from effectlog.store import commands as c


async def test_a_submission_before_the_loops_first_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = Engine(DictStore([]))
    has_loop, submitted = threading.Event(), threading.Event()
    serve = engine._serve

    def serve_later(opened):
        has_loop.set()
        submitted.wait(30)
        return serve(opened)

    monkeypatch.setattr(engine, "_serve", serve_later)
    engine.start()
    try:
        has_loop.wait(30)
        first = engine.submit(c.RemoveWorker("first"))
        submitted.set()
        await first
        await engine.read(asyncio.sleep(0))  # The engine is idle now.
        assert await asyncio.wait_for(engine.commit(c.RemoveWorker("second")), 10) == [c.Done()]
    finally:
        engine._signalled = False  # After a lost wake-up, closing would hang too.
        engine.close()
