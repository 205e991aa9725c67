"""What happens in the night: a bank that goes away with an answer, a deploy, a locked store, a kill."""

from __future__ import annotations

import csv
import os
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Self

import night_shop
from alarms import Alarms
from evidence import find

from effectlog import EffectLog
from effectlog.testing.destinations import KINDS, CountingDestination, DestinationServer, Fault

ORDERS = 24
LOST = 6
"""The order whose payment the bank took without an answer."""


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        return int(taken.getsockname()[1])


class Bank:
    """It comes back at the same address, with its records."""

    def __init__(self, folder: Path) -> None:
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self._records = str(folder / "bank.db")
        self._server: DestinationServer | None = None

    def come(self) -> None:
        self._server = DestinationServer(KINDS["blind"], db=self._records, port=self.port)
        self._server.start()

    def go(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None

    def lose_an_answer(self) -> None:
        assert self._server is not None
        self._server.receiver.add_fault(Fault(lose=True), 1)

    def payments(self) -> list[dict[str, str]]:
        """What its own statement says, whoever asks."""
        with sqlite3.connect(self._records) as records:
            rows = records.execute(
                "SELECT datetime(at, 'unixepoch') || 'Z', operation, 'effect-' || id, body ->> 'cents',"
                " body ->> 'reference' FROM effects ORDER BY id"
            ).fetchall()
        records.close()
        return [
            dict(zip(("time", "order", "payment", "cents", "reference"), row, strict=True)) for row in rows
        ]

    def write_statement(self, file: Path) -> None:
        with file.open("w", newline="") as lines:
            table = csv.DictWriter(lines, ["time", "order", "payment", "cents", "reference"])
            table.writeheader()
            table.writerows(self.payments())


class Worker:
    """``effectlog worker`` as a process of its own, as a supervisor starts it."""

    def __init__(self, name: str, folder: Path, env: dict[str, str]) -> None:
        self.name = name
        self.health = f"127.0.0.1:{free_port()}"
        self.log = folder / f"{name}.log"
        command = ["effectlog", "worker", "night_shop", "--name", name, "--health", self.health]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", *command, "--log-format", "json", "--lease", "5"],
                env=env,
                stderr=log,
                process_group=0,  # Ctrl-C is for the night, which then stops its workers.
            )

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        self.process.send_signal(how)
        self.process.wait()


class Night:
    """All of it, in a folder that holds what who is on call has in the morning."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.store = folder / "shop.db"
        self.bank = Bank(folder)
        self.workers: dict[str, Worker] = {}
        self.alarms = Alarms(self)
        self._running = ExitStack()

    def __enter__(self) -> Self:
        self.bank.come()
        self._running.callback(self.bank.go)
        self.mail = self._running.enter_context(CountingDestination("blind"))
        self._env = os.environ | {
            "EFFECTLOG_STORE": str(self.store),
            "PYTHONPATH": str(Path(__file__).parent),
            "SHOP_SPANS": str(self.folder / "spans.jsonl"),
            "BANK": self.bank.url,
            "MAIL": self.mail.url,
        }
        self.log = EffectLog(self.store).sync
        self.log.open()
        self._running.callback(self.log.close)
        self._running.callback(self._stop_workers)
        self.alarms.start(free_port())
        self._running.callback(self.alarms.stop)
        return self

    def __exit__(self, *_: object) -> None:
        self._running.close()

    def _stop_workers(self) -> None:
        for worker in self.workers.values():
            worker.stop()

    def play(self) -> None:
        """The night, from the first order to the last."""
        self.start("early")
        self.start("late")
        self.alarms.wait_for_quiet()
        self.order(1, LOST - 1)
        self.wait(LOST - 1, "succeeded")

        print("The bank takes a payment and goes away without an answer.")
        self.bank.lose_an_answer()
        self.order(LOST, LOST)
        self.wait(1, "held")
        self.bank.go()

        print("Orders come in all the same. The workers notice the outage, and pause the bank.")
        self.order(LOST + 1, 16)
        self.wait(1, "waiting")
        if alert := self.alarms.wait_for("DestinationIsDown"):
            print(f"    alert: {alert}")
        print("    doctor:", find(self.call("doctor"), r"! destination.*"))

        print("A deploy: one worker is told to stop, and the next release begins.")
        self.end("early", signal.SIGTERM)
        self.start("new")

        print("Somebody looks into the store with a tool of theirs, and keeps it locked for a while.")
        with sqlite3.connect(self.store) as tool:
            tool.execute("BEGIN IMMEDIATE")
            time.sleep(4)
        tool.close()

        print("The bank is back. It answers a probe, and the waiting orders are paid.")
        self.bank.come()
        self.wait(15, "succeeded")

        print("A worker is killed while the mail service has just accepted a receipt.")
        self.mail.next_request(Fault(delay_after=60))
        before = len(self.mail.effects())
        self.order(17, 17)
        self.mail.wait_for_effects(before + 1)
        for name in list(self.workers):  # Nobody knows which of them has it.
            self.end(name, signal.SIGKILL)
        self.start("last")
        self.mail.release()
        self.order(18, ORDERS)
        self.wait(ORDERS - 1, "succeeded")
        self.write_statement()

    def write_statement(self) -> None:
        written = self.folder / "statement.new"
        self.bank.write_statement(written)
        written.replace(self.folder / "statement.csv")

    def start(self, name: str) -> None:
        self.workers[name] = Worker(name, self.folder, self._env)
        self.alarms.follow()

    def end(self, name: str, how: signal.Signals) -> None:
        self.workers.pop(name).stop(how)
        self.alarms.follow()

    def order(self, first: int, last: int) -> None:
        for number in range(first, last + 1):
            task = night_shop.fulfil.with_options(idempotency_key=f"order:N-{number}")
            self.log.enqueue(task, f"N-{number}", 100 * number)

    def wait(self, count: int, state: str) -> None:
        """Until so many runs are in this state."""
        deadline = time.monotonic() + 60
        while (found := len(self.log.list_runs(state=state, values=False))) < count:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{found} runs are {state}, not {count}; the logs are in {self.folder}")
            time.sleep(0.05)

    def call(self, *command: str) -> str:
        """What a command of effectlog says, as in the terminal of who is on call."""
        done = subprocess.run(
            [sys.executable, "-m", "effectlog", *command],
            env=self._env,
            capture_output=True,
            text=True,
            check=False,
        )
        return done.stdout + done.stderr
