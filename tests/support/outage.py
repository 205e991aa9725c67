"""A store after the bank was down from 10 to 11, and ``reconcile`` on the exports that a test writes."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing, suppress
from datetime import date, datetime
from pathlib import Path
from typing import Any

from effectlog import Destination, Retry, RunHeld, durable_task, effect
from support.terminal import Done, Terminal

DAY = "2026-11-02"
TIMES = "09:00 09:20 10:02 10:06 10:12 10:18 10:24 10:30 10:36 11:05 12:00 12:30".split()  # noqa: SIM905
CENTS = (500, 700, 123450, 9900, 1205, 300, 2000, 400, 500, 500, 600, 800)
RETURNED = {number: f"tr_{number}" for number in (0, 1, 9, 10, 11)}
"""What the known payments returned, by the number of their invoice. The others are in doubt."""
BANK = Destination("bank/v1", account="live", on_repeat="ignores", settle=0)
USUAL = {"--id-column": "reference", "--value-column": "id", "--where": "status=paid"}


@effect(key="pay:{invoice}", name="outage.pay", destination=BANK, in_doubt="hold")
def pay(invoice: int, cents: int, iban: str, currency: str, day: date, name: str, result: Any) -> Any:
    if result is None:
        raise ConnectionError("no answer")
    return result


@durable_task(name="outage.settle", retry=Retry(max_attempts=1))
def settle(invoice: int, result: Any) -> Any:
    return pay(invoice, CENTS[invoice], "DE02120300000000202051", "EUR", date(2026, 11, 2), "Müller", result)


class Outage:
    """Twelve invoices. In an export, ``{2}`` is the operation id of invoice 2.

    ``{2x}`` is the same without dashes, and ``{2:35}`` is its first 35 characters.
    """

    def __init__(self, folder: Path, returned: dict[int, Any] = RETURNED) -> None:
        self.shell = Terminal(folder)
        with self.shell.log() as log:
            for number in range(len(CENTS)):
                with suppress(RunHeld):
                    log.sync.run(settle, number, returned.get(number))
            effects = [(run.id, run.effects[0].operation_id) for run in reversed(log.sync.list_runs())]
        self.ids = [operation_id for _, operation_id in effects]
        with closing(sqlite3.connect(self.shell.store)) as store, store:
            for (run, _), time in zip(effects, TIMES, strict=True):
                values = {"at": datetime.fromisoformat(f"{DAY}T{time}Z").timestamp(), "run": run}
                for change in (
                    "effects SET first_wall = :at, started_at = :at, finished_at = finished_at * 0 + :at",
                    "attempts SET started_at = :at, ended_at = :at + 1",
                ):
                    store.execute(f"UPDATE effectlog_{change} WHERE run_id = :run", values)

    def filled(self, text: str) -> str:
        def spelled(found: re.Match[str]) -> str:
            return self.ids[int(found[1])].replace("-", "" if found[2] else "-")[: int(found[3] or 36)]

        return re.sub(r"\{(\d+)(x)?(?::(\d+))?\}", spelled, text)

    def save(self, content: str | bytes, name: str = "export.csv") -> str:
        path = self.shell.folder / name
        path.write_bytes(content if isinstance(content, bytes) else self.filled(content).encode())
        return str(path)

    def run(self, content: str | bytes, *options: str) -> Done:
        usual = [word for pair in USUAL.items() if pair[0] not in options for word in pair]
        command = ("reconcile", "--destination", "bank", "--by", "ann", "--csv", self.save(content))
        return self.shell.inside(*command, *usual, *options)

    def plan(self, content: str | bytes, *options: str) -> dict[str, Any]:
        """The plan, with results and reasons by the number of their invoice."""
        done = self.run(content, *options, "--json")
        assert done.out, done.err
        assert done.code == bool(done.json["paid_twice"] or done.json["missing"])
        return done.json | {
            part: {int(one["effect"][4:]): one.get("result", one["because"]) for one in done.json[part]}
            for part in ("applied", "not_applied", "left")
        }

    def refusal(self, content: str | bytes, *options: str) -> str:
        done = self.run(content, *options)
        assert (done.code != 0, done.out) == (True, "")
        return done.err
