"""Danger: Monday's run bills Tuesday, because its worker has another ``day=today``. Or a secret is stored."""

from __future__ import annotations

import functools
import json
import threading
import uuid
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any

import pytest
from support.on_each_store import log, store

from effectlog import EffectLog, durable_task, effect
from effectlog._core.decorators.registry import _tasks

__all__ = ["log", "store"]

MONDAY, TUESDAY = date(2027, 1, 4), date(2027, 1, 5)
BILLED: list[Any] = []


@dataclass(frozen=True)
class Period:
    start: date


@dataclass(frozen=True)
class Account:
    id: int
    api_key: str


class Mode(Enum):
    LIVE = "live"


@pytest.fixture
def name() -> str:
    BILLED.clear()
    return uuid.uuid4().hex


def declared(name: str, function: Any, **options: Any) -> Any:
    """Declare the task as another process does."""
    _tasks._known.pop(name, None)
    return durable_task(name=name, **options)(function)


def billing(name: str, today: Any, **options: Any) -> Any:
    @effect(key="bill")
    def bill(customer: str, day: Any = today) -> None:
        BILLED.append(day)

    return declared(name, bill, **options)


async def finish(log: EffectLog, run: Any, task: Any) -> Any:
    async with log.worker(tasks=[task]):
        return await run.result(30)


@pytest.mark.gate_runs("sqlite-*", "postgres-None-a*")
@pytest.mark.parametrize(
    ("key", "own", "workers"),
    [
        pytest.param(None, MONDAY, TUESDAY, id="None-a date"),
        (None, datetime(2027, 1, 4, tzinfo=UTC), datetime(2027, 1, 5, tzinfo=UTC)),
        (None, timedelta(days=1), timedelta(days=2)),
        (None, uuid.UUID(int=1), uuid.UUID(int=2)),
        (None, Decimal("0.19"), Decimal("0.07")),
        (None, 1999, 2499),
        (None, 0.5, 0.25),
        (None, True, False),
        ("{customer}:{day}", "Monday", "Tuesday"),
        (lambda customer: f"{customer}:Monday", "Monday", "Tuesday"),
        ("{customer}:{day.start}", Period(MONDAY), Period(TUESDAY)),
        ("{customer}:{day.value}", Mode.LIVE, None),
    ],
)
async def test_the_worker_uses_the_callers_default(
    log: EffectLog, name: str, key: Any, own: Any, workers: Any
) -> None:
    run = await log.enqueue(billing(name, own, key=key), "ann")
    await finish(log, run, billing(name, workers, key=key))
    assert [own] == BILLED


async def test_a_repeat_under_another_default_is_no_conflict(log: EffectLog, name: str) -> None:
    for today in (MONDAY, TUESDAY):
        await log.run(billing(name, today, key="{customer}"), "ann")
    assert BILLED == [MONDAY]


@pytest.mark.parametrize(
    ("key", "default", "options"),
    [
        ("{customer}", "sk_live_secret", {}),
        ("{customer}", b"sk_live_secret", {}),
        ("{customer}:{day:.3}", "sk_live_secret", {}),
        ("{customer}:{day.id}", Account(7, "sk_live_secret"), {}),
        ("{customer}:{day[id]}", {"id": 7, "api_key": "sk_live_secret"}, {}),
        ("{customer}", 4711, {"ignore": ["day"]}),
        ("{customer}", threading.Lock(), {}),
    ],
)
async def test_a_default_that_may_be_a_secret_or_a_client_is_not_stored(
    log: EffectLog, name: str, key: str, default: Any, options: Any
) -> None:
    async def bill(customer: str, day: Any = default) -> bool:
        return day is default

    assert await log.run(declared(name, bill, key=key, **options), "ann")
    (run,) = await log.list_runs()
    assert "day" not in run.args


async def test_a_release_without_the_parameter_still_executes_the_run(log: EffectLog, name: str) -> None:
    run = await log.enqueue(billing(name, MONDAY), "ann")
    await finish(log, run, declared(name, lambda customer: BILLED.append(customer)))  # noqa: PLW0108
    assert BILLED == ["ann"]


async def test_a_decorator_sees_no_default_that_is_unchanged(log: EffectLog, name: str) -> None:
    def bill(customer: str, tries: int = 1) -> int:
        return tries

    @functools.wraps(bill)
    def configured(*args: Any, **kwargs: Any) -> int:
        return bill(*args, **kwargs, tries=5)

    assert await log.run(declared(name, configured), "ann") == 5


async def test_a_default_leaves_no_gap_among_positional_parameters(log: EffectLog, name: str) -> None:
    def with_defaults(cents: int) -> Any:
        def bill(
            n: int = 1, m: int = cents, text: str = "", later: int = cents, /, *, last: int = cents
        ) -> Any:
            return [n, m, later, last]

        return declared(name, bill)

    assert await finish(log, await log.enqueue(with_defaults(5)), with_defaults(6)) == [1, 5, 6, 5]


class TextCodec:
    """Stores as text what JSON lacks."""

    def encode(self, value: object) -> bytes:
        return json.dumps(value, default=str).encode()

    def decode(self, data: bytes, annotation: Any = None) -> Any:
        return json.loads(data)


async def test_a_default_that_the_codec_would_change_is_not_stored(store: str, name: str) -> None:
    async with EffectLog(store, codec=TextCodec()) as log:
        await log.run(billing(name, MONDAY), "ann")
    assert BILLED == [MONDAY]
