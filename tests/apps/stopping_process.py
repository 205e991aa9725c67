"""Worker A, which stops itself (SIGSTOP) in the middle of a transaction: ``python stopping_process.py URL
POINT LEASE PATIENCE``.

It obeys the lines ``stop`` (at the next POINT), ``return`` and ``enqueue``. POINT is ``STATEMENT:HOW``:
``before`` the statement is sent, ``after`` its answer, ``unread`` when it is sent and its answer not read, or
in front of it with another one ``prepared``, when the server waits inside a statement and none of its
time-outs runs. ``ONE|OTHER:HOW`` stops at the first of the two statements that is sent.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
from typing import Any

from asyncpg import Record
from paused_shop import charges, ends_at_once, may_return, one_at_a_time, posts, say, waits_at_a

from effectlog import EffectLog
from effectlog.store.postgres.batch import Batch
from effectlog.store.postgres.own_writes.durable_commit import Transactions
from effectlog.store.postgres.pipeline import Pipeline
from effectlog.store.postgres.schema import statements_for
from effectlog.store.postgres.store import PostgresStore

URL, POINT, LEASE, PATIENCE = *sys.argv[1:3], *map(float, sys.argv[3:])
NAMES, HOW = POINT.split(":")
STATEMENTS = NAMES.split("|")
armed = False
arming = threading.Lock()
"""Keeps "stopping" behind "stop done", which a test waits for first."""
QUERIES = [statements_for("effectlog").get(name) for name in STATEMENTS]
fetch, run_at_once, round_trip = Batch.fetch, Transactions.run_at_once, Pipeline.round_trip


def stop() -> None:
    global armed  # noqa: PLW0603 - a program of its own
    with arming:
        armed = False
        say("stopping")
    # Sent to this very thread, which therefore does nothing more; the others stop with it.
    signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)


async def stopping_fetch(self: Batch, statement: str, *args: Any, **named: Any) -> list[Any]:
    args = (*args, *named.values())
    if statement not in STATEMENTS or not armed or not args[0] or isinstance(self.connection, Pipeline):
        return await fetch(self, statement, *args)
    if HOW == "prepared":
        driver: Any = self.connection
        await driver._con._protocol.prepare("half", "SELECT 1", 10.0, record_class=Record)
    if HOW in ("prepared", "before"):
        stop()
    asked = asyncio.ensure_future(fetch(self, statement, *args))
    if HOW == "unread":
        await asyncio.sleep(0)
        stop()
    rows = await asked
    if HOW == "after":
        stop()
    return rows


def stopping_round_trip(self: Pipeline) -> None:
    """The commit thread stops with part of a round trip sent, as it may when a socket's buffer is full."""
    queued = self._queued
    at = next((at for at, (query, args, _) in enumerate(queued) if query in QUERIES and args[0]), None)
    if armed and at is not None:
        at += HOW in ("after", "unread")
        self._queued = queued[:at] or [("SELECT", (), None)]
        round_trip(self)
        if HOW == "prepared":
            self._pq.enter_pipeline_mode()
            self._pq.send_prepare(b"half", b"SELECT 1")
            self._pq.flush()
        stop()
        self._queued = queued[at:] or [("SELECT", (), None)]
    round_trip(self)


async def stopping_at_once(self: Transactions, pool: Any, statement: str, args: Any) -> bool:
    """What an owner records is one statement beside every ``Batch``, where its rows are known."""
    if armed and HOW == "before" and statement in QUERIES:
        stop()
    return await run_at_once(self, pool, statement, args)


async def obey(log: EffectLog) -> None:
    global armed  # noqa: PLW0603 - as above
    while order := (await asyncio.to_thread(sys.stdin.readline)).strip():
        if order == "stop":
            with arming:
                armed = True
                say("stop done")
            continue
        if order == "return":
            may_return.set()
        elif order == "enqueue":
            await log.enqueue(ends_at_once.with_options(idempotency_key="key"))
        say(f"{order} done")


async def main() -> None:
    # A point in the middle can't be had otherwise.
    Batch.fetch = stopping_fetch  # type: ignore[method-assign]
    Transactions.run_at_once = stopping_at_once  # type: ignore[method-assign]
    Pipeline.round_trip = stopping_round_trip  # type: ignore[method-assign]
    tasks = [waits_at_a, ends_at_once, one_at_a_time, charges, posts]
    store = PostgresStore(URL, patience=PATIENCE)
    async with EffectLog(store, lease=LEASE, check_store=False) as log, log.worker(name="A", tasks=tasks):
        say("ready")
        await obey(log)


asyncio.run(main())
