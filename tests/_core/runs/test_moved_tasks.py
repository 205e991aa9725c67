"""Danger: a task is moved or its ``key=`` changes, and yesterday's order is charged again."""

from __future__ import annotations

import asyncio
import base64
import sqlite3
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import date, timedelta
from pathlib import Path
from typing import Any

import pytest
from support.hidden_keys import is_hidden
from support.on_each_store import store
from support.own_tasks import forget_tasks
from support.providers import task

from effectlog import (
    ConfigurationError,
    EffectLog,
    RunFailed,
    StoreError,
    current_attempt,
    durable_task,
    effect,
)
from effectlog._core.runs import moved_tasks
from effectlog.codec import JsonCodec
from effectlog.store.sqlite import SqliteStore

__all__ = ["store"]

MOVED, REKEYED = r'aliases=\["till\.pay"\]\. If it is another task', r"key= has changed.*Restore key="
PAID: Counter[str] = Counter()
BUILT: list[Cart] = []


@dataclass
class Cart:
    id: str

    def __post_init__(self) -> None:
        BUILT.append(self)


@pytest.fixture(autouse=True)
def _forgotten() -> Iterator[None]:
    PAID.clear()
    yield
    forget_tasks("till")


@effect(key="charge")
async def charge(order: str) -> None:
    PAID[order] += 1


def declared(
    key: Any = "order:{order}", path: str = "till.pay", *, alone: bool = True, **options: Any
) -> Any:
    """Declare a task of a new release."""

    async def pay(order: Any, n: int = 1, card: str = "") -> None:
        await charge(str(getattr(order, "id", order)))

    if alone:
        forget_tasks("till")
    pay.__module__, _, pay.__qualname__ = path.partition(".")
    return durable_task(key=key, **options)(pay)


async def sell(store: str, pay: Any, *orders: Any, **options: Any) -> None:
    """Take these orders in a new process."""
    async with EffectLog(store, **options):
        for order in orders:
            await pay(order, 2)


def by_function(order: Any, *_: Any) -> str:
    return f"order:{order}"


IGNORES = {"ignore": ["card"]}
RELEASES: dict[str, tuple[dict[str, Any], dict[str, Any], str]] = {
    "moved": ({}, {"path": "till2.pay"}, MOVED),
    "renamed": ({}, {"path": "till.pay_order"}, MOVED),
    "moved into a class": ({}, {"path": "till2.Shop.pay"}, MOVED),
    "renamed, with a callable": ({}, {"path": "till.pay_order", "key": by_function}, MOVED),
    "renamed, with ignore=": (IGNORES, IGNORES | {"path": "till.pay_order"}, MOVED),
    "given a name": ({}, {"name": "till-pay"}, MOVED),
    "a part more": ({}, {"key": "order:{order}:{n}"}, REKEYED),
    "a part less": ({"key": "order:{order}:{n}"}, {}, REKEYED),
    "another order": ({"key": "{order}:{n}"}, {"key": "{n}:{order}"}, REKEYED),
    "a default that is omitted": ({}, {"key": "order:{order}:x{card?}"}, REKEYED),
    "no prefix": ({}, {"key": "{order}"}, REKEYED),
    "braces": ({"key": "{{{order}}}"}, {}, REKEYED),
    "from a callable": ({"key": by_function}, {"key": "{order}"}, REKEYED),
    "a fixed name": ({}, {"key": "{order}", "name": "till.pay"}, REKEYED),
    "behind an alias": ({}, {"key": "{order}", "path": "till.sell", "aliases": "till.pay"}, REKEYED),
    "with ignore=": (IGNORES, IGNORES | {"key": "{order}"}, REKEYED),
}


@pytest.mark.gate_runs("sqlite-*", "postgres-moved", "postgres-a part more", "postgres-*ignore=")
@pytest.mark.parametrize("case", RELEASES)
async def test_only_a_repeat_is_refused_until_its_advice_is_obeyed(store: str, case: str) -> None:
    before, after, problem = RELEASES[case]
    await sell(store, declared(**before), "A-1", "A-2")
    for new in ("B-1", "B-2"):  # The second process finds runs of the new release.
        async with EffectLog(store):
            await (pay := declared(**after))(new, 2)
            with pytest.raises(ConfigurationError, match=problem) as refused:
                await pay("A-1", 2)
    assert is_hidden("A-1", refused.value)
    cure = (
        after | {"aliases": ["till.pay"]}
        if problem is MOVED
        else after | {"key": before.get("key", "order:{order}")}
    )
    await sell(store, declared(**cure), "A-1", "A-2")
    assert dict.fromkeys(["A-1", "A-2", "B-1", "B-2"], 1) == PAID


async def test_once_reaches_the_run_under_the_old_key(store: str) -> None:
    await sell(store, declared(), "A")
    async with EffectLog(store):
        with pytest.raises(ConfigurationError, match=r"'order:A'.* pay\.once\(OLD_KEY"):
            await (pay := declared("{order}"))("A", 2)
        await pay.once("order:A", "A", 2)
    assert PAID == {"A": 1}


async def test_a_restored_key_refuses_what_the_changed_one_has_paid(store: str) -> None:
    await sell(store, declared(), "A")
    await sell(store, declared("{order}"), "B")
    with pytest.raises(ConfigurationError, match=REKEYED):
        await sell(store, declared(), "A", "C", "B")
    assert PAID == {"A": 1, "B": 1, "C": 1}


async def test_many_runs_of_the_new_release_hide_no_earlier_template(store: str) -> None:
    await sell(store, declared(), "M")
    async with EffectLog(store) as log:
        await log.enqueue_many(declared("order:{order}:{n}"), [(f"{x}{n}",) for x in "AZ" for n in range(50)])
    with pytest.raises(ConfigurationError, match=REKEYED):
        await sell(store, declared("order:{order}:{n}"), "M")


async def by_enqueue(log: EffectLog, pay: Any, _: str) -> None:
    await log.enqueue(pay, "A", 2)


async def by_many(log: EffectLog, pay: Any, _: str) -> None:
    await log.enqueue_many(pay, [("B", 2), ("A", 2)])


async def by_once(log: EffectLog, pay: Any, _: str) -> None:
    async def falls_back() -> None:
        with suppress(Exception):
            return await pay("A", 2)
        return await charge("A")

    await log.run(task(falls_back))


async def within(log: EffectLog, pay: Any, store: str) -> None:
    def blocking() -> None:
        psycopg = pytest.importorskip("psycopg") if "://" in store else None
        with closing(psycopg.connect(store) if psycopg else sqlite3.connect(store)) as connection:
            connection.execute("SELECT 1" if psycopg else "BEGIN IMMEDIATE")
            log.sync.within(connection).enqueue(pay, "A", 2)
            connection.commit()

    await asyncio.to_thread(blocking)


@pytest.mark.parametrize("case", ["moved", "a part more"])
@pytest.mark.parametrize("create", [by_enqueue, by_many, by_once, within])
async def test_each_way_to_make_a_run_is_refused(
    store: str, create: Any, case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(moved_tasks, "_PATIENCE", 30.0)
    await sell(store, declared(), "A")
    async with EffectLog(store) as log:
        with pytest.raises((ConfigurationError, RunFailed), match=RELEASES[case][2]):
            await create(log, pay := declared(**RELEASES[case][1]), store)
        assert [run.idempotency_key for run in await log.list_runs(task=pay)] in ([], ["order:A"])
    assert PAID == {"A": 1}


@pytest.mark.parametrize("case", ["moved", "a part more", "a part less"])
@pytest.mark.parametrize("removal", ["purge", "erase"])
async def test_a_kept_key_counts(store: str, case: str, removal: str) -> None:
    before, after, problem = RELEASES[case]
    await sell(store, declared(**before), "A-1", "A-2")
    async with EffectLog(store) as log:
        if removal == "erase":  # Its key has no fingerprints left, so the other run shows the template.
            await log.erase([(await log.list_runs())[-1].id])
        await log.purge(older_than=timedelta(0))
        assert await log.list_runs() == []
    with pytest.raises(ConfigurationError, match=problem):
        await sell(store, declared(**after), "B", "A-1")
    assert PAID == {"A-1": 1, "A-2": 1, "B": 1}


class Encrypting:
    def __init__(self) -> None:
        self.cipher = pytest.importorskip("cryptography.fernet").Fernet(base64.urlsafe_b64encode(bytes(32)))

    def encode(self, value: object) -> bytes:
        return self.cipher.encrypt(JsonCodec().encode(value))

    def decode(self, data: bytes, annotation: Any = None) -> Any:
        return JsonCodec().decode(self.cipher.decrypt(data), annotation)


@pytest.mark.framework
@pytest.mark.gate_runs("sqlite-*")
@pytest.mark.parametrize("case", ["moved", "a part more", "a part less"])
@pytest.mark.parametrize("order", ["ann@example.com", 4711, uuid.UUID(int=7), date(2027, 1, 4)], ids=str)
async def test_an_encrypting_codec_hides_no_repeat(store: str, case: str, order: Any) -> None:
    before, after, problem = RELEASES[case]
    options = {"codec": Encrypting(), "fingerprint_secret": "secret"}
    await sell(store, declared(**before), order, **options)
    with pytest.raises(ConfigurationError, match=problem):
        await sell(store, declared(**after), "B", order, **options)
    assert {str(order): 1, "B": 1} == PAID


@pytest.mark.parametrize(("field", "order"), [("order.id", Cart("A")), ("order[id]", {"id": "A"})])
async def test_a_field_of_an_argument_is_found_without_building_the_users_class(
    store: str, field: str, order: Any
) -> None:
    await sell(store, declared(f"cart:{{{field}}}:{{n}}"), order)
    BUILT.clear()
    with pytest.raises(ConfigurationError, match=REKEYED):
        await sell(store, declared(f"cart:{{{field}}}"), order)
    assert (BUILT, PAID.total()) == ([], 1)


# --- Right programs -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("other", ["till.refund", "till2.pay"])
async def test_two_similar_tasks_share_their_keys(store: str, other: str) -> None:
    await sell(store, declared(), "A")
    await sell(store, declared(path=other, alone=False), "A")
    assert PAID == {"A": 2}


@pytest.mark.parametrize("aliases", [(), ["till.older"]], ids=["aliases=[]", "name="])
async def test_a_task_that_replaces_no_other_goes_on_by_its_advice(store: str, aliases: Any) -> None:
    await sell(store, declared(), "A")
    cure = {"name": "till.refund"} if aliases else {"aliases": []}
    with pytest.raises(ConfigurationError) as refused:
        await sell(store, declared(path="till.refund", aliases=aliases), "A")
    assert str(refused.value).endswith('name="till.refund"' if aliases else "aliases=[]")
    await sell(store, declared(path="till.refund", **({"aliases": aliases} | cure)), "A", "A")
    assert PAID == {"A": 2}


async def test_new_work_under_a_changed_key_goes_on_by_its_advice(store: str) -> None:
    await sell(store, declared(), "A")
    with pytest.raises(ConfigurationError, match="write key= as a callable"):
        await sell(store, declared("2027:{order}"), "A")
    await sell(store, declared(lambda order, *_: f"2027:{order}"), "A", "A")
    assert PAID == {"A": 2}


async def test_a_key_with_a_part_more_allows_the_calls_that_it_tells_apart(store: str) -> None:
    await sell(store, declared(), "A")
    async with EffectLog(store):
        await declared("order:{order}:{n}")("A", 3)
    assert PAID == {"A": 2}


async def test_a_backfill_by_once_is_no_earlier_template(store: str) -> None:
    await sell(store, pay := declared(), "A")
    async with EffectLog(store):
        for order in "AB":
            await pay.once(f"backfill:{order}", order, 2)
        await pay.once("smoke-test", "C", 2)
    await sell(store, pay, "A", "B", "C")
    assert PAID == {"A": 2, "B": 2, "C": 2}


async def test_a_rename_with_aliases_passes_a_rolling_deploy(store: str) -> None:
    async with EffectLog(store) as old, EffectLog(store) as new:
        before, after = declared(), declared(path="till.pay_order", aliases=["till.pay"])
        for log, pay, order in [(old, before, "A"), (new, after, "A"), (new, after, "B"), (old, before, "C")]:
            await log.run(pay, order)
        await new.run(after, "C")
    await sell(store, declared(), "D")  # An old process restarts, and finds the new name.
    with pytest.raises(ConfigurationError, match=r"till\.pay_order has a run"):
        await sell(store, declared(), "B")
    assert dict.fromkeys("ABCD", 1) == PAID


async def test_a_caller_that_is_cancelled_during_the_check_still_makes_its_run(store: str) -> None:
    async def hasty() -> None:
        assert current_attempt().number < 10, "each attempt parks for a run that was never made"
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                # If Django is set up, a plain call visits its thread first, and would be cancelled there.
                await pay.once("order:B", "B", 2)

    await sell(store, declared(), "A")
    pay = declared(path="till2.pay")
    async with EffectLog(store) as log:
        await log.run(task(hasty))
    assert PAID == {"A": 1, "B": 1}


async def test_tests_may_declare_a_task_again(store: str) -> None:
    async with EffectLog(store):
        for path in ("till.test_a.<locals>.pay", "till.test_a.<locals>.pay", "till.test_b.<locals>.pay"):
            await declared(path=path)("A")
        await declared("other:{order}", "till.test_b.<locals>.pay")("B")
    assert PAID == {"A": 2, "B": 1}


async def test_a_key_from_a_default_is_no_earlier_template(store: str) -> None:
    for today in (date(2027, 1, 4), date(2027, 1, 5)):

        async def bill(order: str, day: date = today) -> None:
            await charge(order)

        forget_tasks("till")
        async with EffectLog(store) as log:
            await durable_task(name="till.bill", key="{order}:{day:%d}")(bill)("A")
            await log.purge(older_than=timedelta(0))
    assert PAID == {"A": 2}


# --- What the check costs -----------------------------------------------------------------------------------


class Counted(SqliteStore):
    """A store whose reads for the check are counted, and may fail or hang."""

    trouble: BaseException | asyncio.Event | None = None

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.reads: Counter[str] = Counter()

    async def _rows(self, statement: str, *args: Any, **named: Any) -> Any:
        if statement in ("task_names", "sample_keys", "kept_key"):
            self.reads[statement] += 1
            if isinstance(self.trouble, BaseException):
                raise self.trouble
            if self.trouble is not None:
                await self.trouble.wait()
        return await super()._rows(statement, *args, **named)


@pytest.mark.parametrize(
    ("after", "reads"),
    [
        ({}, {"task_names": 1, "sample_keys": 1}),
        ({"name": "till.pay"}, {"sample_keys": 1}),
        ({"name": "till.pay", "key": by_function}, {}),
        ({"path": "till.sell"}, {"task_names": 1, "sample_keys": 1, "kept_key": 5}),
        ({"key": "{order}"}, {"task_names": 1, "sample_keys": 1, "kept_key": 5}),
    ],
)
async def test_only_a_task_that_may_have_lost_runs_reads_in_each_call(
    tmp_path: Path, after: Any, reads: Any
) -> None:
    await sell(str(tmp_path / "runs.db"), declared(), "A")
    async with EffectLog(counted := Counted(tmp_path / "runs.db")):
        await asyncio.gather(*map(declared(**after), "BCDEF"))
    assert counted.reads == reads


async def test_a_failed_read_makes_no_run_and_the_next_call_checks_again(tmp_path: Path) -> None:
    await sell(str(tmp_path / "runs.db"), declared(), "A")
    pay, counted = declared(path="till2.pay"), Counted(tmp_path / "runs.db")
    async with EffectLog(counted):
        for counted.trouble, error in [(StoreError("away"), StoreError), (None, ConfigurationError)]:
            with pytest.raises(error):
                await pay("A", 2)
    assert PAID == {"A": 1}


async def test_a_read_that_waits_for_the_callers_transaction_stops_no_enqueue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(moved_tasks, "_PATIENCE", 0.05)
    async with EffectLog(counted := Counted(tmp_path / "runs.db")) as log:
        counted.trouble = asyncio.Event()
        await within(log, declared(), str(tmp_path / "runs.db"))
        assert len(await log.list_runs()) == 1
