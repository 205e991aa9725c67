"""Tasks that use threads, for a Python whose threads inherit a context. Prints what they saw."""

import asyncio
import json
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context

import anyio.to_thread
from asgiref.sync import sync_to_async

from effectlog import EffectLog, NotInAttempt, carry, current_attempt, durable_task, effect, operation_id

pool = ThreadPoolExecutor(1)
sent = []
request_id = ContextVar("request id", default=None)
tenant = carry(ContextVar("tenant", default=None))


@effect(key="charge", in_doubt="hold", ignore=["order"])
def charge(order: str) -> str:
    sent.append(order)
    return f"ch_{order}"


@durable_task(key="order:{order}")
def pay(order: str) -> str:
    charged = pool.submit(charge, order).result()
    if order == "A":  # B comes while A's attempt is still running.
        a_has_charged.set()
        assert b_is_over.wait(30)
    return charged


a_has_charged, b_is_over = threading.Event(), threading.Event()


def shared_pool(log: EffectLog) -> object:
    with warnings.catch_warnings(record=True) as caught, ThreadPoolExecutor(1) as caller:
        warnings.simplefilter("always")
        first = caller.submit(pay, "A")
        assert a_has_charged.wait(30)
        second = pay("B")
        b_is_over.set()
        results = [first.result(), second, pay("C")]
    return {
        "results": results,
        "sent": sent,
        "journal of A": [one.key for one in log.sync.find_run(pay, "order:A").record().effects],
        "told to bind": any("bind(" in str(one.message) for one in caught),
    }


@effect(key="start")
def starts_the_pool() -> None:
    pool.submit(int).result()


def pool_of_an_effect(_: EffectLog) -> object:
    with warnings.catch_warnings(action="ignore"):
        starts_the_pool()
    return "none" if isinstance(pool.submit(operation_id).exception(), NotInAttempt) else "an id"


def in_attempt() -> bool:
    try:
        return current_attempt().number == 1
    except NotInAttempt:
        return False


async def in_attempt_async() -> bool:
    return in_attempt()


def on_thread(function, **options) -> bool:
    found = []
    thread = threading.Thread(target=lambda: found.append(function()), **options)
    thread.start()
    thread.join()
    return found[0]


@durable_task
async def uses_threads() -> dict[str, bool]:
    request_id.set("r1")
    copied = copy_context()
    return {
        "a bare thread": on_thread(in_attempt),
        "a copy made in a bare thread": on_thread(lambda: copy_context().run(in_attempt)),
        "a loop in a bare thread": on_thread(lambda: asyncio.run(in_attempt_async())),
        "bind": pool.submit(current_attempt().bind(in_attempt)).result(),
        "to_thread": await asyncio.to_thread(in_attempt),
        "anyio": await anyio.to_thread.run_sync(in_attempt),
        "asgiref": await sync_to_async(in_attempt, thread_sensitive=False)(),
        "a copied context": on_thread(lambda: copied.run(in_attempt)),
        "Thread(context=)": on_thread(in_attempt, context=copy_context()),
        "the application's own variable": on_thread(request_id.get) == "r1",
        "the run's carried variable": on_thread(tenant.get) == "ann",
        "that through bind": on_thread(current_attempt().bind(tenant.get)) == "ann",
    }


def ways(log: EffectLog) -> object:
    tenant.set("ann")
    return log.sync.run(uses_threads) | {"that outside an attempt": on_thread(tenant.get) == "ann"}


if __name__ == "__main__":
    with EffectLog(":memory:") as opened:
        print(json.dumps(globals()[sys.argv[1]](opened)))
