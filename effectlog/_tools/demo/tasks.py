"""The demo's tasks, which send one charge under each policy for a doubt."""

from __future__ import annotations

import json
import threading
import urllib.request
from typing import Any

from effectlog import Applied, NotApplied, current_attempt, durable_task, effect, operation_id
from effectlog._tools.demo import report


@durable_task
@effect(key="charge:{order}", in_doubt="resend")
def sell(destination: str, order: str, cents: int) -> str:
    """Charge without an idempotency key, so the destination treats a resend as a second order."""
    return _post(destination, order, cents, key=None)


@effect(key="charge:{order}")
def charge_with_key(destination: str, order: str, cents: int) -> str:
    """Charge with the operation id as idempotency key. The id is the same for every attempt and worker."""
    return _post(destination, order, cents, key=operation_id())


def find_charge(destination: str, order: str, _cents: int) -> Applied | NotApplied:
    found = search(destination, order)["charge"]
    report("looked up", order=order, charge=found)
    return Applied(found) if found else NotApplied()


@durable_task
@effect(key="charge:{order}", in_doubt=find_charge)
def sell_or_look_up(destination: str, order: str, cents: int) -> str:
    return _post(destination, order, cents, key=None)


@durable_task
@effect(key="charge:{order}", in_doubt="hold")
def sell_or_hold(destination: str, order: str, cents: int) -> str:
    return _post(destination, order, cents, key=None)


@durable_task
def sell_with_key(destination: str, order: str, cents: int) -> str:
    return charge_with_key(destination, order, cents)


@durable_task
def sell_and_pack(destination: str, order: str, cents: int) -> str:
    """Charge once. The first attempt then blocks until its worker is killed."""
    receipt = charge_with_key(destination, order, cents)
    if current_attempt().number == 1:
        report("returned", order=order)
        threading.Event().wait()
    return receipt


def search(destination: str, order: str) -> Any:
    with urllib.request.urlopen(f"{destination}/orders/{order}", timeout=30) as response:  # noqa: S310 - our URL
        return json.load(response)


def _post(destination: str, order: str, cents: int, key: str | None) -> str:
    headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
    body = json.dumps({"order": order, "cents": cents}).encode()
    request = urllib.request.Request(f"{destination}/charges", body, headers)  # noqa: S310 - our own http URL
    report("send", order=order)
    with urllib.request.urlopen(request, timeout=30) as response:  # noqa: S310 - as above
        charged: str = json.load(response)["charge"]
    return charged
