"""Danger: the last release and this build share a store, and one loses or repeats what the other did.

Each build has a worker and a desk, which takes orders and answers questions. Each worker is killed and
stopped in the middle of payments. Then today's build is taken back.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import asdict
from datetime import datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from support import APPS
from support.released_builds import LATEST, environment_of
from support.released_stores import differences

from effectlog import EffectLog
from effectlog.testing.destinations import CountingDestination, Fault

EARLIER, TODAY = "earlier", "today"
PAYMENTS = 3
"""Of one order, all at once."""


class Shop:
    """One store, a worker and a desk of each build, and what the bank and the carrier have seen."""

    def __init__(self, store: str, folder: Path, running: ExitStack) -> None:
        self.bank, self.carrier = (running.enter_context(CountingDestination()) for _ in range(2))
        here = {"BANK": self.bank.url, "CARRIER": self.carrier.url, "TABLE": str(folder / "table")}
        self._environments = {EARLIER: environment_of(LATEST) | here, TODAY: os.environ | here}
        self.store, self._running = store, running
        self._workers: dict[str, subprocess.Popen[str]] = {}
        self._desks: dict[str, subprocess.Popen[str]] = {}
        self.orders: list[str] = []

    def _start(self, build: str, *command: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [sys.executable, *command],
            cwd=APPS,
            env=self._environments[build],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._running.callback(process.communicate)
        self._running.callback(process.kill)
        return process

    def open(self, build: str) -> None:
        """Start a worker and a desk of this build; on return the worker serves."""
        self.work(build)
        self._desks[build] = self._start(build, "rolled_shop.py", self.store)

    def work(self, build: str) -> None:
        options = ["--store", self.store, "--name", build, "--concurrency", "1", "--json"]
        worker = self._start(build, "-m", "effectlog", "worker", "rolled_shop", *options)
        assert worker.stdout is not None
        assert worker.stdout.readline() == "{\n"  # It says who it is once it serves.
        self._workers[build] = worker

    def _ask(self, build: str, *words: str) -> Any:
        desk = self._desks[build]
        assert desk.stdin is not None
        assert desk.stdout is not None
        desk.stdin.write(f"{' '.join(words)}\n")
        desk.stdin.flush()
        return json.loads(desk.stdout.readline())

    def take_orders(self) -> None:
        """Let each desk take one, so that each worker gets one."""
        for build in self._desks:
            order = f"{build}-{len(self.orders)}"
            self._ask(build, "take", order)
            self.orders.append(order)

    def interrupt(self, build: str, number: signal.Signals) -> None:
        """Let all workers be in the middle of their payments, and end the one of this build there."""
        self.finish(build)  # So that no other order pays.
        payments = len(self._desks) * PAYMENTS
        paid = len(self.bank.effects())
        self.bank.next_request(Fault(delay_after=60), payments)
        self.take_orders()
        self.bank.wait_for_effects(paid + payments, 30)
        worker = self._workers[build]
        worker.send_signal(number)
        if number is signal.SIGKILL:
            worker.wait()
        self.bank.release()
        assert worker.wait(30) == (0 if number is signal.SIGTERM else -number)

    def close_desk(self, build: str) -> None:
        self._desks.pop(build).communicate()

    def finish(self, build: str) -> list[dict[str, Any]]:
        """Let the desk of this build decide until all orders have ended; all that the build reads of them."""
        records: list[dict[str, Any]] = self._ask(build, "finish", *self.orders)
        return records


@pytest.fixture
def shop(not_yet_made: str, tmp_path: Path) -> Iterator[Shop]:
    with ExitStack() as running:
        yield Shop(not_yet_made, tmp_path, running)


@pytest.mark.slow
@pytest.mark.gate_runs("postgres")
def test_each_payment_is_made_once_whoever_is_killed_stopped_or_taken_back(shop: Shop) -> None:
    shop.open(EARLIER)
    shop.take_orders()
    shop.open(TODAY)
    for build in (EARLIER, TODAY):
        shop.interrupt(build, signal.SIGKILL)
        shop.work(build)
    shop.interrupt(EARLIER, signal.SIGTERM)
    shop.work(EARLIER)
    shop.interrupt(TODAY, signal.SIGTERM)
    shop.close_desk(TODAY)  # It is taken back, and the earlier one goes on alone.
    shop.take_orders()
    records = shop.finish(EARLIER)

    sold = [record for record in records if record["task"] == "rolled_shop.sell"]
    assert {record["state"] for record in records} == {"succeeded"}
    assert len(sold) == len(shop.orders)
    paid = {payment.body["what"]: f"effect-{payment.id}" for payment in shop.bank.effects()}
    for record in sold:
        order, result = record["args"]["order"], record["result"]
        assert result[:2] == [paid[f"charge {order}"], paid[f"transfer {order}"]]
        assert result[2] in (paid[f"wire {order}"], "wired")

    requests = Counter(request.body["what"] for request in shop.bank.requests())
    outcomes = {attempt["outcome"] for record in records for attempt in record["attempts"]}
    assert "error" not in outcomes
    lost = [record for record in sold if "expired" in {attempt["outcome"] for attempt in record["attempts"]}]
    assert len(lost) == 2
    assert set(requests - Counter(paid.keys())) == {f"charge {record['args']['order']}" for record in lost}
    assert len(shop.bank.effects()) == len(paid) == PAYMENTS * len(sold)

    sent = Counter(parcel.body["what"] for parcel in shop.carrier.effects())
    assert set(sent.values()) == {1}
    assert len(sent) == 3 * len(sold)

    with EffectLog(shop.store) as log:
        read = [asdict(log.sync.get_run(record["id"]).record()) for record in records]
        runs = log.sync.list_runs(task="rolled_shop.count_the_money", limit=10_000)
    assert differences(records, json.loads(json.dumps(read, default=str))) == {}
    ticks = sorted(datetime.fromisoformat(str(run.idempotency_key).removeprefix("tick:")) for run in runs)
    assert {after - before for before, after in pairwise(ticks)} == {timedelta(seconds=1)}
