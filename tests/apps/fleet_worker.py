"""One worker of a fleet. It exchanges signals with its test as files."""

import asyncio
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from typing import Any

from effectlog import EffectLog, Retry, current_attempt, durable_task, effect, operation_id
from effectlog.store.postgres import PostgresStore
from effectlog.testing.destinations import send

POLICIES = {"keyed": "resend", "bare": "resend", "hold": "hold"}
CASES = list(product(("sync", "async"), POLICIES))
RECORDS = {"started": "StartEffect", "completed": "FinishEffect", "end": "EndAttempt"}


class Gate:
    """Leads one run of each case in step to a point, and keeps them there until the test opens it."""

    def __init__(self, folder: Path, point: str) -> None:
        self._folder, self._point = folder, point
        self._in_step = threading.Barrier(len(CASES))
        self._stored = dict.fromkeys(RECORDS, 0)

    def _reach(self, point: str) -> None:
        if point == self._point:
            (self._folder / "reached").touch()
            wait_for(self._folder / "open")

    def at(self, point: str) -> None:
        if self._point and not (self._folder / "open").exists():
            self._in_step.wait()
            self._reach(point)

    @contextmanager
    def around(self, commands: Sequence[object]) -> Iterator[None]:
        kinds = [type(command).__name__ for command in commands]
        records = {record: kinds.count(kind) for record, kind in RECORDS.items() if kind in kinds}
        for record in records:
            self._reach(f"before {record}")
        yield
        for record, count in records.items():
            self._stored[record] += count
            if self._stored[record] == len(CASES):
                self._reach(f"after {record}")


gate: Gate
destination: str


def wait_for(file: Path) -> None:
    while not file.exists():
        time.sleep(0.05)


def charge(order: str, policy: str) -> None:
    gate.at("before call")
    send(destination, {"operation": order}, key=operation_id() if policy == "keyed" else None, timeout=60)
    gate.at("accepted")


async def charge_async(order: str, policy: str) -> None:
    await asyncio.to_thread(charge, order, policy)


CHARGES = {
    (form, policy): effect(key="charge", name=f"{form}-{policy}", in_doubt=POLICIES[policy])(
        charge if form == "sync" else charge_async
    )
    for form, policy in CASES
}


@effect(key="receipt", name="receipt")
def receipt(order: str) -> None:
    """It sends no key, so the ledger shows every repeat."""
    send(destination, {"operation": f"receipt {order}", "attempt": current_attempt().number}, timeout=60)


@durable_task(name="fleet-sync", retry=Retry(delay=0.0))
def pay(order: str, policy: str) -> None:
    gate.at("begun")
    CHARGES["sync", policy](order, policy)
    gate.at("after effect")
    receipt(order)
    gate.at("done")


@durable_task(name="fleet-async", retry=Retry(delay=0.0))
async def pay_async(order: str, policy: str) -> None:
    await asyncio.to_thread(gate.at, "begun")
    await CHARGES["async", policy](order, policy)
    await asyncio.to_thread(gate.at, "after effect")
    await asyncio.to_thread(receipt, order)
    await asyncio.to_thread(gate.at, "done")


TASKS = {"sync": pay, "async": pay_async}


async def work(url: str, folder: Path, point: str, lease: float) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(3 * len(CASES)))
    store = PostgresStore(url, patience=60)
    if point.endswith(tuple(RECORDS)):
        from matrix_child import stopping

        stopping(store, gate)
    log = EffectLog(store, lease=lease)
    async with log, log.worker(name=folder.name, tasks=list(TASKS.values()), concurrency=len(CASES)):
        (folder / "ready").touch()
        await asyncio.to_thread(wait_for, folder / "drain")


def main(settings: list[Any]) -> None:
    global gate, destination  # noqa: PLW0603 - a process has one worker
    url, destination, folder, point, lease = settings
    gate = Gate(Path(folder), point)
    asyncio.run(work(url, Path(folder), point, lease))
