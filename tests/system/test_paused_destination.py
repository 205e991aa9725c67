"""Danger: a pause holds in one process only, or dies with its prober."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from support import ROOT
from support.bare_store import store
from support.queue_shop import until
from support.terminal import Terminal

from effectlog import EffectLog, durable_task

__all__ = ["store"]
pytestmark = pytest.mark.slow


@durable_task(name="outage/payout")
def payout(number: int) -> None:
    raise AssertionError("only the workers' own declaration runs")


class Fleet:
    def __init__(self, store: str, folder: Path, running: ExitStack) -> None:
        shutil.copy(ROOT / "tests" / "apps" / "outage_app.py", folder)
        (folder / "requests").touch()
        self.terminal, self._running = Terminal(folder, store), running
        self.log = running.enter_context(EffectLog(store)).sync

    def worker(self) -> subprocess.Popen[str]:
        process = self.terminal.start("worker", "outage_app")
        self._running.callback(process.communicate)
        self._running.callback(process.kill)
        assert " serves " in process.stderr.readline()
        return process

    def enqueue(self, numbers: range) -> None:
        self.log.enqueue_many(payout, [(number,) for number in numbers])

    def reach(self, **states: int) -> None:
        until(lambda: Counter(run.state.value for run in self.log.list_runs()) == states)

    def requests(self) -> list[Any]:
        """Return the payout and the process of each request."""
        lines = (self.terminal.folder / "requests").read_text().splitlines()
        return [tuple(map(int, line.split())) for line in lines]


@pytest.fixture
def fleet(store: str, tmp_path: Path) -> Iterator[Fleet]:
    with ExitStack() as running:
        yield Fleet(store, tmp_path, running)


@pytest.mark.gate_runs("postgres")
def test_workers_share_the_probes_and_outlive_a_kill_in_one(fleet: Fleet, tmp_path: Path) -> None:
    (tmp_path / "down").touch()
    fleet.worker()
    fleet.enqueue(range(2))
    fleet.reach(held=2)
    for _ in range(2):  # These have seen no failure.
        fleet.worker()
    fleet.enqueue(range(2, 80))
    until(lambda: not (tmp_path / "down").exists())
    os.kill(fleet.requests()[2][1], signal.SIGKILL)
    fleet.reach(held=3, succeeded=77)
    assert sorted(number for number, _ in fleet.requests()) == list(range(80))
    starts = sorted(fleet.log.get_run(run.id).record().effects[0].started_at for run in fleet.log.list_runs())
    assert (starts[2] - starts[1]).total_seconds() > 4.9
    assert (starts[3] - starts[2]).total_seconds() > 4.9
