"""Danger: a task is renamed or its ``key=`` changes, and ``doctor --module`` lets the deploy pass."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest
from support.on_each_store import store
from support.own_tasks import forget_tasks

from effectlog import EffectLog, durable_task
from effectlog._tools.doctor.new_code import compare
from effectlog.codec import JsonCodec

__all__ = ["store"]

CHANGED, RENAMED = "the key= of task till.", 'aliases=["till.pay"]'


@dataclass
class Cart:
    id: str


@pytest.fixture(autouse=True)
def _forgotten() -> Iterator[None]:
    yield
    forget_tasks("till")


def declared(key: Any = "order:{order}", path: str = "till.pay", **options: Any) -> Any:
    """Declare the only task of a new release."""

    async def pay(order: Any, n: int = 1, card: str = "") -> None: ...

    forget_tasks("till")
    pay.__module__, pay.__qualname__ = path.split(".")
    return durable_task(key=key, **options)(pay)


async def sell(store: str, task: Any, order: Any = "A[1]", **options: Any) -> None:
    async with EffectLog(store, **options) as log:
        await log.run(task, order, 2)


async def doctor(store: str, *retired: str) -> list[str]:
    async with EffectLog(store) as log:
        engine: Any = log.run_service.engine
        found = await engine.read(compare(engine.store, retired, JsonCodec()))
    return [problem for problem in found.problems if "task till" in problem]


def by_function(order: Any, *_: Any) -> str:
    return f"order:{order}"


LENDS = {"ignore": ["card"], "retry": "caller"}
RELEASES: dict[str, tuple[dict[str, Any], dict[str, Any], str]] = {
    "a part more": ({}, {"key": "order:{order}:{n}"}, CHANGED),
    "a part less": ({"key": "order:{order}:{n}"}, {}, CHANGED),
    "another field": ({}, {"key": "order:{n}"}, CHANGED),
    "another order": ({"key": "{order}:{n}"}, {"key": "{n}:{order}"}, CHANGED),
    "another format": ({"key": "{n}"}, {"key": "{n:04}"}, CHANGED),
    "no prefix": ({}, {"key": "{order}"}, CHANGED),
    "a fixed name": ({}, {"key": "{order}", "name": "till.pay"}, CHANGED),
    "behind an alias": ({}, {"key": "{order}", "path": "till.sell", "aliases": "till.pay"}, CHANGED),
    "with ignore=": (LENDS, LENDS | {"key": "{order}"}, CHANGED),
    "renamed": ({}, {"path": "till.pay_order"}, RENAMED),
    "renamed, with a callable": ({}, {"path": "till.pay_order", "key": by_function}, RENAMED),
    "renamed and moved": ({}, {"path": "till2.pay_order"}, RENAMED),
    "given a name": ({}, {"name": "till-pay"}, RENAMED),
    "unchanged": ({}, {}, ""),
    "renamed, with an alias": ({}, {"path": "till.pay_order", "aliases": "till.pay"}, ""),
    "an optional part": ({}, {"key": "order:{order?}{card?}"}, ""),
    "from a callable": ({"key": by_function}, {}, ""),
}


@pytest.mark.parametrize("case", RELEASES)
async def test_doctor_reports_lost_keys(store: str, case: str) -> None:
    before, after, problem = RELEASES[case]
    await sell(store, declared(**before))
    task = declared(**after)
    found = await doctor(store)
    assert [problem in one and task.spec.name in one for one in found] == [True] * bool(problem), found
    assert await doctor(store, "till.pay", task.spec.name) == []


@pytest.mark.parametrize(("after", "problem"), [RELEASES["a part more"][1:], RELEASES["renamed"][1:]])
async def test_keys_that_a_purge_has_kept_count_too(store: str, after: Any, problem: str) -> None:
    await sell(store, declared())
    async with EffectLog(store) as log:
        await log.purge(older_than=timedelta(0))
        assert await log.list_runs() == []
    declared(**after)
    assert [problem in one for one in await doctor(store)] == [True]


async def test_a_field_of_the_users_class_is_compared(store: str) -> None:
    await sell(store, declared("cart:{order.id}:{n}"), Cart("A"))
    declared("cart:{order.id}")
    assert len(await doctor(store)) == 1
