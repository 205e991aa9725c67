"""Danger: a task moves to another module, loses its idempotency keys, and pays again without a word."""

from __future__ import annotations

import asyncio
import sqlite3
import warnings
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from support.allowed_warnings import take_unraised
from support.on_each_store import log, store

from effectlog import EffectLog, EffectLogWarning, durable_task
from effectlog._core.checks import run_keys
from effectlog._core.decorators.registry import _tasks
from effectlog.errors import StoreError
from effectlog.store.sqlite import SqliteStore

__all__ = ["log", "store"]

ADVICE = r'task new_home\.sell .* aliases=\["old_home\.sell"\]'


def declared(module: str, **options: Any) -> Any:
    async def sell(order: str) -> str:
        return order

    sell.__module__, sell.__qualname__ = module, "sell"
    return durable_task(**options)(sell)


def forget(*names: str) -> None:
    for name in names:
        _tasks.specs.pop(name, None)
        _tasks._known.pop(name, None)


@pytest.fixture(autouse=True)
def _forgotten() -> Iterator[None]:
    yield
    forget("old_home.sell", "new_home.sell", "calls sell")


async def moved(log: EffectLog, **options: Any) -> Any:
    await log.enqueue(declared("old_home").with_options(idempotency_key="A"), "A")
    forget("old_home.sell")
    return declared("new_home", **options)


async def by_enqueue(log: EffectLog, sell: Any) -> None:
    await asyncio.gather(*(log.enqueue(sell.with_options(idempotency_key=key), key) for key in "ABC"))


async def by_many(log: EffectLog, sell: Any) -> None:
    await log.enqueue_many(sell, [("A",), ("B",)], ["A", "B"])


async def by_run(log: EffectLog, sell: Any) -> None:
    await log.run(sell.with_options(idempotency_key="A"), "A")


async def by_once(log: EffectLog, sell: Any) -> None:
    @durable_task(name="calls sell")
    async def caller() -> None:
        await sell.once("A", "A")

    await log.run(caller)


@pytest.mark.parametrize("create", [by_enqueue, by_many, by_run, by_once])
async def test_the_first_keyed_run_warns_once_at_the_task(log: EffectLog, create: Any) -> None:
    sell = await moved(log)
    with pytest.warns(EffectLogWarning, match=ADVICE) as seen:  # noqa: PT031
        await create(log, sell)
        await by_enqueue(log, sell)
    assert [one.filename for one in seen] == [__file__]


async def test_a_transaction_that_has_written_gets_the_warning(log: EffectLog, store: str) -> None:
    sell = (await moved(log)).with_options(idempotency_key="A")

    def blocking() -> Any:
        psycopg = pytest.importorskip("psycopg") if "://" in store else None
        with closing(psycopg.connect(store) if psycopg else sqlite3.connect(store)) as connection:
            connection.execute("SELECT 1" if psycopg else "BEGIN IMMEDIATE")
            run = log.sync.within(connection).enqueue(sell, "A")
            connection.commit()
            return run

    with pytest.warns(EffectLogWarning, match=ADVICE):
        assert (await asyncio.to_thread(blocking)).created


async def test_the_warning_fails_no_enqueue(log: EffectLog, caplog: pytest.LogCaptureFixture) -> None:
    await by_enqueue(log, await moved(log))  # Warnings are errors here.
    assert caplog.text.count("aliases=") == 1
    assert take_unraised() == ["moved-task"]


@pytest.mark.parametrize("case", ["alias", "name", "still declared", "known to the store"])
async def test_a_task_that_has_lost_nothing_is_not_reported(log: EffectLog, case: str) -> None:
    options: Any = {"alias": {"aliases": "old_home.sell"}, "name": {"name": "new_home.sell"}}.get(case, {})
    sell = await moved(log, **options)
    if case == "still declared":
        declared("old_home")
    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        if case == "known to the store":
            await log.enqueue(sell, "A")
        await by_enqueue(log, sell)
    assert seen == []


class Names(SqliteStore):
    """A store whose list of tasks is counted, and may fail or hang."""

    reads = 0
    trouble: BaseException | asyncio.Event | None = None

    async def task_names(self) -> list[str]:
        self.reads += 1
        if isinstance(self.trouble, BaseException):
            raise self.trouble
        if self.trouble is not None:
            await self.trouble.wait()
        return await super().task_names()


@pytest.mark.parametrize(("options", "reads"), [({}, 1), ({"name": "new_home.sell"}, 0)])
async def test_the_check_costs_one_read(tmp_path: Path, options: Any, reads: int) -> None:
    sell = declared("new_home", **options)
    async with EffectLog(names := Names(tmp_path / "runs.db")) as log:
        await by_enqueue(log, sell)
        await by_run(log, sell)
    assert names.reads == reads


@pytest.mark.parametrize(
    ("trouble", "reads"), [(StoreError("away"), 2), (KeyError(), 1), (asyncio.Event(), 1)]
)
async def test_a_read_that_fails_or_hangs_stops_no_enqueue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trouble: Any, reads: int
) -> None:
    monkeypatch.setattr(run_keys, "_PATIENCE", 0.3 if isinstance(trouble, asyncio.Event) else 20.0)
    sell, names = declared("new_home"), Names(tmp_path / "runs.db")
    names.trouble = trouble
    async with EffectLog(names) as log:
        for key in "AB":
            assert (await log.enqueue(sell.with_options(idempotency_key=key), key)).created
    assert names.reads == reads
