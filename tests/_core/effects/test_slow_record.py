"""A thread that waits for a slow commit seldom wakes up, and never sleeps past its lease."""

from __future__ import annotations

import threading

from effectlog import EffectLog, durable_task, effect
from effectlog._core.attempt.receipt import Receipt


def test_a_thread_polls_less_often_once_it_knows_that_the_commit_is_only_slow(tmp_path, monkeypatch):
    waits, go_on, block = [], threading.Event(), Receipt.block

    def noted(receipt, seconds):
        waits.append(seconds)
        if len(waits) == 2:
            monkeypatch.setattr("effectlog._core.effects.recorded._SLOW_POLL", 3600.0)
        elif len(waits) > 2:
            go_on.set()
            block(receipt, seconds)

    @effect(key="slowly recorded")
    def step() -> int:
        log._engine.store.hand_over(lambda _: go_on.wait(20))
        return 1

    @durable_task(name="slowly recorded")
    def task() -> int:
        return step()

    monkeypatch.setattr(Receipt, "block", noted)
    with EffectLog(tmp_path / "runs.db", lease=60) as log:
        assert log.sync.run(task) == 1
    assert waits[:2] == [0.0, 0.5]
    assert 0.5 < waits[2] <= 60
