"""A script whose charge waits for the file ``answer``. Arguments: STORE OPENED BODY CALL CALLER [LEASE]."""

import asyncio
import contextlib
import os
import signal
import sys
import threading
import time
from pathlib import Path

from effectlog import EffectLog, durable_task, effect

store, opened, body, call, caller, *lease = sys.argv[1:]
signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores it.
client = {"open": True}


@effect(key="charge")
def charge():
    Path("sent").touch()
    while not Path("answer").exists():
        time.sleep(0.01)
    return "ch_1" if client["open"] else "closed"


@effect(key="charge")
async def charge_async():
    Path("sent").touch()
    while not Path("answer").exists():
        await asyncio.sleep(0.01)
    return "ch_1" if client["open"] else "closed"


@effect(key="mail")
async def mail():
    pass


@durable_task(key="order")
def sync():
    charge()
    asyncio.run(mail())


@durable_task(key="order")
def own_loop():
    asyncio.run(charge_async())
    asyncio.run(mail())


@durable_task(key="order")
async def awaits():
    await charge_async()
    await mail()


@durable_task(key="order")
async def to_thread():
    await asyncio.to_thread(charge)
    await mail()


@durable_task(key="order")
async def beside():
    await asyncio.gather(charge_async())
    await mail()


@durable_task(key="order")
async def nested():
    await awaits()


task, log = globals()[body], EffectLog(store, check_store=False, lease=float(*lease or [30]))
if opened == "environment":
    os.environ["EFFECTLOG_STORE"] = store
elif opened == "django":
    import django
    from django.conf import settings

    settings.configure(INSTALLED_APPS=["effectlog.django"], EFFECTLOG={"STORE": store})
    django.setup()
    from effectlog.django import get_log

    log = get_log()
elif opened == "unclosed":
    log.sync.open()


def pay(run):
    return run(task) if call == "run" else task.once("order") if call == "once" else task()


async def main():
    async with log if opened == "async-with" else contextlib.nullcontext():
        if caller == "gather":
            await asyncio.gather(pay(log.run), asyncio.sleep(60))
        elif caller == "background":
            await asyncio.wait([asyncio.create_task(pay(log.run))])
        else:
            try:
                await pay(log.run)
            finally:
                client["open"] = False


with log if opened == "with" else contextlib.nullcontext():
    if caller == "blocking":
        try:
            pay(log.sync.run)
        finally:
            client["open"] = False
    elif caller in ("daemon", "forks"):  # As in a development server.
        threading.Thread(target=pay, args=[log.sync.run], daemon=True).start()
        while caller == "daemon" or not Path("sent").exists():
            time.sleep(0.01)
        if os.fork():
            os.wait()
            Path("answer").touch()
    else:
        asyncio.run(main())
