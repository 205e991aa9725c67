"""Plants a marker wherever users' text or values can reach the store, and finds the markers in its rows."""

import asyncio
import base64
import re
import sqlite3
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from unittest import mock

from effectlog import (
    Applied,
    EffectLog,
    EffectRejected,
    Retry,
    RunFailed,
    carry,
    current_log,
    durable_task,
    effect,
    fact,
    signal,
    sleep_until,
)
from effectlog._core import carried
from effectlog._core.decorators.registry import _tasks
from support.ghost import Ghost
from support.on_each_store import asked, reached
from support.polling import eventually

PREFIX = "zqmarker"
"""Begins every marker."""


def marker(field: str) -> str:
    return f"{PREFIX}_{field}_z"


CORRELATION_ID = marker("correlation_id")
KEYS = {"idempotency_key", "child_key", "once_key", "event_key"}
"""The fields that are idempotency keys."""


@dataclass
class Planted:
    root: str
    """The run from which all others descend."""
    by_once: list[str]
    run_ids: list[str]


class DeclinedError(Exception):
    def __init__(self, of: str) -> None:
        super().__init__(marker(f"{of}_error_text"))
        self.card = marker(f"{of}_error_attribute")


@effect(key="charge:{key}", name="markers.charge")
async def charge(key: str, card: str) -> str:
    return marker("effect_result")


@effect(key="decline", final=DeclinedError)
async def decline() -> None:
    raise DeclinedError("effect")


@effect(key="lose", in_doubt="hold")
async def lose() -> list[str]:
    raise TimeoutError(marker("doubt_error_text"))


async def _found() -> Applied:
    return Applied(marker("look_up_result"))


@effect(key="look", in_doubt=_found)
async def look() -> str:
    raise TimeoutError


@effect(key="pay:{number}", approval="Pay {iban}?")
async def pay(number: int, iban: str) -> None: ...


@signal(key="{key}")
async def delivered(key: str) -> str:
    raise NotImplementedError


def _declare() -> Any:
    """Declare the tasks, which no other test's worker may know."""
    once = Retry(max_attempts=1)

    @effect(key="cancel")
    async def cancel(result: str, guest: str) -> str:
        return marker("undo_result")

    @effect(key="book", undo=cancel)
    async def book(guest: str) -> str:
        return marker("effect_result")

    @durable_task(name="markers.trip", on_failure="undo", retry=once)
    async def trip(text: str) -> None:
        await book(marker("undo_argument"))
        raise DeclinedError("task")

    @durable_task(name="markers.mourn")
    async def mourn(run_id: str, error: str) -> None: ...

    @durable_task(name="markers.fail", key="{key}", on_dead=mourn, retry=once)
    async def fail(key: str) -> None:
        raise DeclinedError("task")

    @durable_task(name="markers.child", on="markers.happened")
    async def child(field: str) -> str:
        return field.replace("argument", "result")

    @durable_task(name="markers.root", concurrency_key="{tenant}", retry=Retry(max_attempts=9, delay=0.01))
    async def root(text: str, tenant: str) -> str:
        log, key = current_log(), marker("child_key")
        await charge(marker("effect_key"), marker("effect_argument"))
        fact(marker("fact_key"), lambda: marker("fact"))
        await sleep_until(marker("timer_key"), datetime(2020, 1, 1, tzinfo=UTC))
        await delivered(marker("signal_key"))
        with suppress(DeclinedError):
            await decline()
        await look()
        await lose()
        await pay(1, marker("question"))
        with suppress(EffectRejected):
            await pay(2, marker("question"))
        await log.emit("markers.happened", marker("payload"), idempotency_key=marker("event_key"))
        await child.once(marker("once_key"), marker("once_argument"))
        await log.enqueue(trip.with_options(idempotency_key=key), marker("argument"))
        with suppress(RunFailed):
            await (await log.enqueue(fail, key)).result()
        await (await log.enqueue(child.with_options(idempotency_key=key), marker("child_argument"))).result()
        return marker("task_result")

    return root


async def plant(log: EffectLog) -> Planted:
    """Execute runs under ``CORRELATION_ID`` until all have ended, with no effect in doubt."""
    with (
        mock.patch.dict(carried.declared),
        mock.patch.object(_tasks, "specs", _tasks.specs.copy()),
        mock.patch.object(_tasks, "_known", _tasks._known.copy()),
    ):
        return await asyncio.wait_for(asyncio.create_task(_plant(log)), 60)


async def _plant(log: EffectLog) -> Planted:
    carry(ContextVar("markers_customer")).set(marker("carried"))
    task = _declare().with_options(idempotency_key=marker("idempotency_key"), correlation_id=CORRELATION_ID)
    run = await log.enqueue(task, marker("argument"), marker("concurrency_key"))
    who = {"by": marker("by"), "evidence": marker("evidence")}
    await log.send(run.id, marker("signal_key"), marker("signal"), **who)
    key, arguments = f"charge:{marker('effect_key')}", {"key": marker("effect_key")}
    ghost = await Ghost(log, run).begin(
        "markers.root", "markers.charge", key, arguments | {"card": marker("effect_argument")}
    )
    ghost.lapse()
    async with log.worker():
        await reached(run, "held")
        await ghost.complete(key, marker("late_result"))
        await log.resolve(run.id, "lose", Applied([marker("resolution")]), **who)
        await asked(run)
        await log.approve(run.id, "pay:1", by=marker("by"))
        await asked(run)
        await log.reject(run.id, "pay:2", by=marker("by"), reason=marker("reason"))
        await run.result()
        await eventually(
            lambda: log.list_runs(correlation_id=CORRELATION_ID),
            lambda runs: all(one.state.ended for one in runs),
        )
    runs = await log.list_runs(correlation_id=CORRELATION_ID)
    by_once = [one.id for one in runs if one.idempotency_key == marker("once_key")]
    return Planted(run.id, by_once, [one.id for one in runs])


def fields_in(data: bytes) -> set[str]:
    """The fields whose markers are in these bytes, also as base64."""
    coded = re.findall(rb"[A-Za-z0-9+/]{24,}", data)
    data += b" ".join(base64.b64decode(one[: len(one) - (len(one) % 4 == 1)] + b"==") for one in coded)
    return {field.decode() for field in re.findall(PREFIX.encode() + rb"_(\w+?)_z", data)}


def scan(store: str) -> dict[str, set[str]]:
    """Each column that has a marker, as in ``runs.args``, with the markers' fields. Takes a path or a URL."""
    found = defaultdict(set)
    for column, value in _cells(store):
        if fields := fields_in(value if isinstance(value, bytes) else str(value).encode()):
            found[column] |= fields
    return dict(found)


def _cells(store: str) -> Iterator[tuple[str, object]]:
    connection: Any
    if store.startswith("postgres"):
        import psycopg

        connection = psycopg.connect(store)
        tables = (
            "SELECT format('%I.%I', schemaname, tablename), tablename FROM pg_tables "
            "WHERE schemaname NOT IN ('pg_catalog', 'information_schema')"
        )
    else:
        connection = sqlite3.connect(store)
        tables = "SELECT name, name FROM sqlite_schema WHERE type = 'table'"
    with closing(connection):
        for path, table in connection.execute(tables).fetchall():
            cursor = connection.execute(f"SELECT * FROM {path}")
            names = [f"{table.removeprefix('effectlog_')}.{column[0]}" for column in cursor.description]
            for row in cursor.fetchall():
                yield from zip(names, row, strict=True)
