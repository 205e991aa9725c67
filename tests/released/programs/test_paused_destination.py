"""Danger: a pause holds in one process only, dies with its prober, or means nothing to an earlier build."""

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
from support.queue_shop import until
from support.released_builds import ROOT, THIRD, environment_of
from support.terminal import Terminal

from effectlog import EffectLog, durable_task

pytestmark = pytest.mark.slow
NAME = "bank (live)"


@durable_task(name="outage/payout")
def payout(number: int) -> None:
    raise AssertionError("only the workers' own declaration runs")


class Fleet:
    def __init__(self, store: str, folder: Path, running: ExitStack) -> None:
        shutil.copy(ROOT / "tests" / "apps" / "outage_app.py", folder)
        (folder / "requests").touch()
        self.terminal, self._running = Terminal(folder, store), running
        self.log = running.enter_context(EffectLog(store)).sync

    def worker(self, environment: dict[str, str] | None = None) -> subprocess.Popen[str]:
        process = self.terminal.start("worker", "outage_app", env=environment or {})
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
def fleet(not_yet_made: str, tmp_path: Path) -> Iterator[Fleet]:
    with ExitStack() as running:
        yield Fleet(not_yet_made, tmp_path, running)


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


@pytest.mark.gate_runs("sqlite")
def test_an_earlier_worker_obeys_an_operator_also_after_a_rollback(fleet: Fleet) -> None:
    today, earlier = fleet.worker(), fleet.worker(environment_of(THIRD))
    until(fleet.log.list_limits)
    assert fleet.terminal.inside("pause", "--destination", NAME, "--by", "ann").code == 0
    fleet.enqueue(range(20))
    fleet.reach(waiting=20)
    for process in (today, earlier):
        process.kill()
        process.wait()
    rolled_back = fleet.worker(environment_of(THIRD))
    fleet.enqueue(range(20, 30))
    fleet.reach(waiting=30)
    assert fleet.requests() == []
    assert "paused by ann" in fleet.terminal.inside("limits").out
    assert fleet.terminal.inside("resume", "--destination", NAME).code == 0
    fleet.reach(succeeded=30)
    assert sorted(fleet.requests()) == [(number, rolled_back.pid) for number in range(30)]
