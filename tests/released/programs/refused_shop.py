"""A shop that 0.7.0 accepts. With the argument ``corrected``, it has obeyed this build's refusals."""

import json
import sys
import warnings
from datetime import datetime, timedelta

import httpx

from effectlog import EffectLog, KeyTemplateError, RunFailed, durable_task, effect, operation_id

CORRECTED = "corrected" in sys.argv
warnings.simplefilter("error" if CORRECTED else "ignore")
sent = []


@effect(key="ping")
def ping():
    sent.append("ping")
    return httpx.Response(503, request=httpx.Request("POST", "https://chat.example"))


@effect(key="charge", in_doubt="hold", not_applied=ConnectionRefusedError)
def charge(order):
    print(operation_id(), file=sys.stderr)
    if order == "unfinished" and not CORRECTED:
        raise ConnectionRefusedError
    sent.append(f"charge {order}")


@durable_task(key="{order}:{coupon}", name="checkout", retry="caller")
def checkout(order, coupon=None):
    status = ping().status_code
    charge(order)
    return status


@durable_task(name="ship", queue="post" if CORRECTED else "post\n", on="paid")
def ship(order):
    sent.append(f"ship {order}")


@durable_task(
    name="report",
    every="*/60 * * * *" if CORRECTED else "*/90 * * * *",
    timezone="America/Panama" if CORRECTED else "EST",
)
def report(tick: datetime): ...


def paid(log, order):
    try:
        return log.sync.emit("paid", order, idempotency_key=f"{order}:{None}")
    except KeyTemplateError:
        return log.sync.emit("paid", order, idempotency_key=f"{order}:")


with EffectLog("shop.db") as log:
    seen = {"statuses": []}
    for order in ("finished", "unfinished"):
        try:
            seen["statuses"].append(checkout(order))
        except RunFailed:
            seen["statuses"].append(None)
    with log.sync.worker(tasks=[report]):
        while not (schedules := log.sync.list_schedules()):
            pass
    seen["schedules"] = [one.task for one in schedules]
    runs = paid(log, "old")
    if CORRECTED:
        runs += paid(log, "new") + paid(log, "new")
        with log.sync.worker(queues=["post"]):
            for run in runs:
                run.result(timeout=timedelta(seconds=30))
print(json.dumps(seen | {"sent": sorted(sent)}))
