"""The tasks of the workers' tests, and what their processes do.

What an effect really does is one line in the file named by ``REQUESTS``: time (monotonic, one clock
for the machine), process, what.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import time
import warnings
from collections.abc import Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from support.platforms import accept_signals, append, die
from support.platforms import send as send_signal

from effectlog import EffectLog, Retry, Run, current_attempt, durable_task, effect, operation_id
from effectlog._core.execution import drain
from effectlog._core.worker import maintenance
from effectlog.store import commands
from effectlog.store.sqlite.store import SqliteStore
from effectlog.testing import destinations

TIMEOUT = 1.0
"""Seconds that the timed tasks and effects may take."""


def note(text: str) -> None:
    """Append one line in one write, so that lines of several processes never mix."""
    line = f"{time.monotonic():.6f} {os.getpid()} {text}\n".encode()
    append(os.environ["REQUESTS"], line)


@effect(key="send:{what}")
def send(what: str) -> str:
    note(what)
    return what


@effect(key="slow:{what}")
async def send_slowly(what: str, seconds: float) -> str:
    note(what)
    await asyncio.sleep(seconds)
    return what


@effect(key="block:{what}")
def send_blocking(what: str, seconds: float) -> str:
    note(what)
    time.sleep(seconds)
    return what


@durable_task(name="quick")
async def quick(what: str) -> str:
    return send(what)


@durable_task(name="bare")
async def bare(what: str) -> str:
    """No effect: its line says when the body began."""
    note(what)
    return what


@durable_task(name="slow", retry=Retry(max_crashes=50))
async def slow(what: str, seconds: float) -> str:
    return await send_slowly(what, seconds)


@durable_task(name="two", retry=Retry(max_crashes=50))
async def two(what: str, seconds: float) -> str:
    """An effect, a pause that can be interrupted, and another effect."""
    send(f"{what}:1")
    await asyncio.sleep(seconds)
    return send(f"{what}:2")


@durable_task(name="stays once", retry=Retry(max_crashes=50))
async def stays_once(what: str) -> str:
    """Between two effects its first attempt waits for whatever the test does to it; a later one goes on."""
    send(f"{what}:1")
    if current_attempt().number == 1:
        await asyncio.sleep(60)
    return send(f"{what}:2")


@durable_task(name="blocking")
async def blocking(what: str, seconds: float) -> str:
    return send_blocking(what, seconds)


@durable_task(name="threaded")
def threaded(what: str, seconds: float) -> str:
    return send_blocking(what, seconds)


@durable_task(name="idle")
async def idle(what: str, seconds: float) -> None:
    """Has no request under way."""
    note(what)
    await asyncio.sleep(seconds)


@durable_task(name="idle on a thread")
def idle_on_a_thread(what: str, seconds: float) -> None:
    note(what)
    time.sleep(seconds)


@durable_task(name="limited", concurrency=1)
async def limited(what: str, seconds: float) -> str:
    note(f"begin {what}")
    await asyncio.sleep(seconds)
    note(f"end {what}")
    return what


@durable_task(name="poison", retry=Retry(max_crashes=3))
async def poison(what: str) -> None:
    send(what)
    os._exit(9)


@durable_task(name="once", retry=Retry(max_attempts=1))
async def once(what: str, seconds: float) -> str:
    send(what)
    await asyncio.sleep(seconds)
    return what


@durable_task(name="failing", retry=Retry(max_attempts=2, delay=1.0, jitter=0.0))
async def failing(what: str) -> None:
    note(f"try {what}")
    raise RuntimeError(what)


@effect(key="deliver:{what}")
def deliver(what: str, kills: int) -> str:
    """The receiver has it; then the process is killed so many times, and told to drain afterwards."""
    sent = Path(os.environ["REQUESTS"])
    before = sent.read_text(encoding="utf-8").count(f"deliver {what} ") if sent.exists() else 0
    note(f"deliver {what} {operation_id()}")
    if before < kills:
        die()
    send_signal(os.getpid(), signal.SIGTERM)
    return what


@durable_task(name="delivers")
async def delivers(what: str, kills: int) -> str:
    return deliver(what, kills)


@effect(key="page:{number}")
def fetch(number: int) -> int:
    """Every third page is fetched by a process that is killed meanwhile, and then by the next one."""
    note(f"page {number}")
    if number % 3 == 2 and Path(os.environ["REQUESTS"]).read_text().count(f" page {number}\n") == 1:
        die()
    return number


@durable_task(name="crawls")
async def crawls(pages: int) -> int:
    return sum(fetch(number) for number in range(pages))


@effect(key="stuck")
def get_stuck() -> None:
    note("stuck")
    die()


@durable_task(name="gets stuck")
async def gets_stuck(pages: int) -> None:
    """Gets on through some kills, and then no further."""
    for number in range(pages):
        fetch(number)
    get_stuck()


@effect(key="pay:{order}")
def pay(url: str, order: str) -> str:
    """A request to a destination that counts, and that may take its time."""
    destinations.send(url, {"operation": order}, key=operation_id(), timeout=60)
    return order


@effect(key="pay:{order}")
async def pay_awaited(url: str, order: str) -> str:
    """On a thread that Python waits for when the process ends."""
    return await asyncio.to_thread(pay, url, order)


@durable_task(name="pays")
async def pays(url: str, order: str) -> str:
    """Its first attempt has more to do than a worker that leaves can wait for."""
    await pay_awaited(url, order)
    if current_attempt().number == 1:
        await asyncio.sleep(60)
    return send(f"receipt {order}")


@durable_task(name="pays and blocks")
async def pays_and_blocks(url: str, order: str) -> str:
    pay(url, order)
    return send(f"receipt {order}")


@durable_task(name="pays on a thread")
def pays_on_a_thread(url: str, order: str) -> str:
    pay(url, order)
    return send(f"receipt {order}")


ONCE = Retry(max_attempts=1)


@effect(key="timed:{what}", timeout=TIMEOUT)
async def send_in_time(what: str, seconds: float) -> str:
    note(what)
    await asyncio.sleep(seconds)
    return what


@durable_task(name="timed", timeout=TIMEOUT, retry=ONCE)
async def timed(what: str, seconds: float) -> str:
    note(what)
    await asyncio.sleep(seconds)
    return what


@durable_task(name="timed thread", timeout=TIMEOUT, retry=ONCE)
def timed_thread(what: str, seconds: float) -> str:
    note(what)
    time.sleep(seconds)
    return send(f"{what} sent")


@durable_task(name="timed effect", retry=ONCE)
async def timed_effect(what: str, seconds: float) -> str:
    return await send_in_time(what, seconds)


TASKS = {
    task.spec.name: task
    for task in (
        *(quick, bare, slow, two, stays_once, blocking, threaded),
        *(limited, poison, once, failing),
        *(timed, timed_thread, timed_effect, delivers),
        *(crawls, gets_stuck),
        *(pays, pays_and_blocks, pays_on_a_thread, idle, idle_on_a_thread),
    )
}


async def work(db: str, options: dict[str, Any], pipe: Connection) -> None:
    names = options.pop("tasks", None)
    lease = options.pop("lease", 30.0)
    drain.MARK_AFTER = options.pop("mark_after", drain.MARK_AFTER)
    tasks = None if names is None else [TASKS[name] for name in names]
    async with EffectLog(db, lease=lease) as log:
        await log.worker(tasks=tasks, **options).serve(ready=lambda: pipe.send("ready"))


async def enqueue(db: str, options: dict[str, Any], pipe: Connection) -> None:
    """When told, enqueue the same call ``times`` times at once; tells the handles."""
    task = TASKS[options["task"]].with_options(idempotency_key=options.get("key"))
    async with EffectLog(db) as log:
        pipe.send("ready")
        await asyncio.to_thread(pipe.recv)
        calls = (log.enqueue(task, *options["args"]) for _ in range(options["times"]))
        runs = await asyncio.gather(*calls, return_exceptions=True)
    pipe.send([(run.id, run.created) if isinstance(run, Run) else repr(run) for run in runs])


class Unheard(SqliteStore):
    """Commits what creates a run, and dies before anybody hears of it."""

    async def apply(self, batch: Sequence[commands.Command]) -> list[commands.Outcome]:
        outcomes = await super().apply(batch)
        if any(isinstance(command, commands.CreateRuns) for command in batch):
            die()
        return outcomes


async def enqueue_unheard(db: str, options: dict[str, Any], pipe: Connection) -> None:
    """Enqueue a call, and be killed between its commit and the answer."""
    task = TASKS[options["task"]].with_options(idempotency_key=options.get("key"))
    # Unchecked: the check makes runs of its own, and would be killed for them.
    async with EffectLog(Unheard(db), check_store=False) as log:
        pipe.send("ready")
        await log.enqueue(task, *options["args"])


async def inline(db: str, options: dict[str, Any], pipe: Connection) -> None:
    """Execute one run here; tells its result."""
    task = TASKS[options["task"]].with_options(
        idempotency_key=options["key"], delay=options.get("delay", 0.0)
    )
    async with EffectLog(db) as log:
        pipe.send("ready")
        pipe.send(await log.run(task, *options["args"]))


async def feed(db: str, options: dict[str, Any], pipe: Connection) -> None:
    """Enqueue one run after the other, each once the one before has been executed."""
    async with EffectLog(db) as log:
        pipe.send("ready")
        for n in range(options["start"], options["start"] + options["count"]):
            await asyncio.sleep(options["pause"])
            run = await log.enqueue(bare, f"new {n}")
            note(f"enqueued {n}")
            await run.result(10)


async def purge(db: str, options: dict[str, Any], pipe: Connection) -> None:
    """When told, purge all that has ended so, in small batches."""
    maintenance.PURGE_BATCH = options["batch"]
    async with EffectLog(db) as log:
        pipe.send("ready")
        await asyncio.to_thread(pipe.recv)
        await log.purge(0, state=options.get("state"))


COMMANDS = {
    "work": work,
    "enqueue": enqueue,
    "enqueue unheard": enqueue_unheard,
    "inline": inline,
    "feed": feed,
    "purge": purge,
}


def main(command: str, db: str, requests: str, options: dict[str, Any], pipe: Connection) -> None:
    """The whole of one process."""
    os.environ["REQUESTS"] = requests
    accept_signals()
    warnings.simplefilter("ignore")
    if options.pop("tell_log", False):
        handler = logging.Handler(logging.WARNING)
        handler.emit = lambda record: note(f"log: {record.getMessage()}")  # type: ignore[method-assign]
        logging.getLogger("effectlog").addHandler(handler)
    if options.pop("tell_warnings", False):
        warnings.simplefilter("always")
        warnings.showwarning = lambda message, *_: note(f"warning: {message}")  # type: ignore[assignment]
    asyncio.run(COMMANDS[command](db, options, pipe))
