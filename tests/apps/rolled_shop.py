"""A shop whose workers and desks are of two builds at a time, so it uses only what the last release offers.

An order has three payments under way at once, one for each answer to a doubt; then it waits for whatever a
run can wait for. As a program this is a desk: it takes orders, and decides what people are asked.
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import sys
import time
from dataclasses import asdict
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import httpx

from effectlog import (
    Applied,
    Destination,
    EffectLog,
    MarkKind,
    NotApplied,
    Rate,
    Retry,
    RunState,
    current_log,
    durable_task,
    effect,
    fact,
    join,
    operation_id,
    signal,
    sleep,
)
from effectlog.testing.destinations import KINDS

BANK = KINDS["replay"].contract
CARRIER = BANK.replace(name="carrier/v1", rate=Rate(50, timedelta(seconds=1)))
TRANSFERS = Destination("transfers/v1", on_repeat="ignores", settle=1)
PATIENT = Retry(max_crashes=100, delay=0.1)


async def request(destination: str, what: str) -> str:
    body = {"operation": operation_id(), "what": what}
    async with httpx.AsyncClient(timeout=60) as client:
        answer = await client.post(
            os.environ[destination], json=body, headers={"Idempotency-Key": operation_id()}
        )
    return str(answer.raise_for_status().json()["id"])


async def found_at_the_bank(order: str) -> Applied | NotApplied:
    return await asked(operation_id())


async def asked(operation: str) -> Applied | NotApplied:
    async with httpx.AsyncClient(timeout=60) as client:
        url = f"{os.environ['BANK']}/effects?operation={operation}"
        payments = (await client.get(url)).raise_for_status().json()
    return Applied(f"effect-{payments[0]['id']}") if payments else NotApplied()


@effect(key="charge:{order}", destination=BANK)
async def charge(order: str) -> str:
    return await request("BANK", f"charge {order}")


@effect(key="transfer:{order}", destination=TRANSFERS, in_doubt=found_at_the_bank)
async def transfer(order: str) -> str:
    return await request("BANK", f"transfer {order}")


@effect(key="wire:{order}", in_doubt="hold")
async def wire(order: str) -> str:
    return await request("BANK", f"wire {order}")


@effect(key="parcel:{part}", destination=CARRIER)
async def send_parcel(part: str) -> str:
    return await request("CARRIER", f"parcel {part}")


@effect(key="refund:{order}", destination=CARRIER, approval="Pay {cents} cents back for {order}?")
async def refund(order: str, cents: int) -> str:
    return await request("CARRIER", f"refund {order}")


@signal(key="received:{order}")
async def received(order: str) -> str:
    raise NotImplementedError


@durable_task(retry=PATIENT, concurrency=1)
async def pack(part: str) -> str:
    with Path(os.environ["TABLE"]).open("w") as table:
        fcntl.flock(table, fcntl.LOCK_EX | fcntl.LOCK_NB)  # Raises where another run packs meanwhile.
        return await send_parcel(part)


@durable_task(retry=PATIENT)
async def sell(order: str) -> list[str]:
    number = fact("number", uuid4)
    paid = await asyncio.gather(charge(order), transfer(order), wire(order))
    await sleep("lunch", 1.1)  # A shorter one would keep its place.
    parts = [f"{order}/{part}" for part in ("lamp", "bulb")]
    runs = [await current_log().enqueue(pack.with_options(idempotency_key=part), part) for part in parts]
    sent = await join(runs)
    assert fact("the same number", lambda: number) == number
    return [*paid, *sent, await received(order), await refund(order, 5)]


@durable_task(every=timedelta(seconds=1), missed="all")
async def count_the_money(tick: datetime) -> float:
    return tick.timestamp()


def take(log: EffectLog, order: str) -> None:
    """Begin with an order."""
    log.sync.enqueue(sell.with_options(idempotency_key=order), order)


def decide(log: EffectLog) -> None:
    """Answer everything that a person is asked now."""
    for question in log.sync.list_questions():
        log.sync.approve(question.run_id, question.effect_key, by="desk", question=question.id)
    held = [doubt for doubt in log.sync.list_doubts() if doubt.state is RunState.HELD]
    for doubt in held:
        operation = doubt.effect.operation_id
        if doubt.effect.key.startswith("wire"):
            log.sync.resolve(operation_id=operation, answer=Applied("wired"), by="desk")
        elif doubt.effect.key.startswith("transfer"):
            log.sync.resolve(operation_id=operation, answer=asyncio.run(asked(operation)), by="desk")
    for run in log.sync.list_runs(task=sell, state=RunState.WAITING):
        if run.waiting is not None and run.waiting.kind is MarkKind.SIGNAL:
            log.sync.send(run.id, run.waiting.key, "thanks", by="customer")


def finish(log: EffectLog, *orders: str) -> list[dict[str, Any]]:
    """Decide until these orders have ended; all that this build reads of them and of their parts."""
    records = []
    for order in orders:
        run = log.sync.find_run(sell, order)
        while not (record := run.record()).state.ended:
            decide(log)
            time.sleep(0.1)
        parts = log.sync.list_runs(parent_id=run.id)
        records += [record, *[log.sync.get_run(part.id).record() for part in parts]]
    return [asdict(record) for record in records]


def main(store: str) -> None:
    """Do what each line says, and answer with one."""
    with EffectLog(store) as log:
        for line in sys.stdin:
            what, *orders = line.split()
            print(json.dumps({"take": take, "finish": finish}[what](log, *orders), default=str), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
