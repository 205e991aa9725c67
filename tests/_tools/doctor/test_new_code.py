"""Danger: a deploy strands stored runs, or the check before it changes the store."""

from __future__ import annotations

import asyncio
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from support.manual import read_page
from support.on_each_store import store
from support.terminal import Terminal

from effectlog import EffectLog, durable_task
from effectlog._tools.doctor import new_code
from effectlog.codec import JsonCodec

__all__ = ["store"]

SHOP = """
from dataclasses import dataclass
from effectlog import EffectLog, blocking, durable_task, effect, fact

@dataclass
class Order:
    id: str

@dataclass
class Card:
    token: str

@dataclass
class Receipt:
    number: int

@effect(key="charge:{order_id}")
def charge(order_id: str, card) -> str:
    return "ch_1"

@effect(key="receipt")
def receipt():
    return Receipt(1)

@durable_task
def sell(order, note) -> str:
    print("a body ran")

    @effect(key="local")
    def local(): ...

    local()
    fact("total", lambda: 5)
    charge(order.id, Card("tok"))
    receipt()
    blocking.sleep("cool-off", 86_400)
    # The signal "paid".

@durable_task(on="order.placed")
def greet(order): ...

@durable_task(every="0 0 1 1 *")
def tidy(tick): ...

@durable_task
def keyed(): ...

@durable_task
def unkeyed(): ...

@durable_task(key="paid:{number}")
def pay(number, n=1): ...
"""
FILL = """
import sys, time
from shop import *

with EffectLog(sys.argv[1]) as log, log.sync.worker():
    log.sync.run(keyed.with_options(idempotency_key="A"))
    log.sync.run(unkeyed)
    pay(7)
    run = log.sync.enqueue(sell, Order("A"), "")
    while run.record().state != "waiting" or not log.sync.list_schedules():
        time.sleep(0.01)
"""
ROWS = {
    "rename or move a task": ("def sell", "def vend", '1 unfinished run: add aliases=["shop.sell"]'),
    "change a task's `key=`": ("{number}", "{number}:{n}", "key= of task shop.pay fits none"),
    "rename or move an effect's function": ("def charge", "def debit", 'name="shop.charge"'),
    "change an effect's key": ('"charge:{', '"debit:{', ""),
    "add an effect before a wait": ("    receipt()", "    receipt(); charge('B', None)", ""),
    "change the key of a sleep or a deadline": ("cool-off", "pause", ""),
    "change a signal's key": ('"paid"', '"settled"', ""),
    "change a fact's key": ('"total"', '"sum"', ""),
    "change the length of a sleep or a deadline": ("86_400", "60", ""),
    "change a recorded effect's arguments": ('"tok"', '"other"', ""),
    "rename an effect's parameter, remove one, or add one without a default": (
        "str, card)",
        "str, source, cents=1)",
        "other parameters (source, card)",
    ),
    "rename a dataclass that an effect gets, or add a field to it": ("Card", "Source", ""),
    "rename or move a class whose instances are stored": ("Order", "Sale", "no class 'shop:Order'"),
    "change an effect's return type, such as `str` to `int`": ("card) -> str", "card) -> int", "return int"),
    "change a default": ("note)", "note, tries=5)", ""),
    "add a task parameter with a default": ("note)", "note, gift=False)", ""),
    "add a task parameter without a default, or remove or rename one": (
        "note)",
        "text)",
        "no parameter 'note'",
    ),
    "change a task's return type": ("note) -> str", "note) -> int", ""),
    "delete a task that has `on=`": (
        '@durable_task(on="order.placed")',
        "",
        "greet, which has a subscription",
    ),
}
OTHERS = {
    "a result's class": ("Receipt", "Slip", "no class 'shop:Receipt'"),
    "a schedule": ('@durable_task(every="0 0 1 1 *")', "", "tidy, which has a schedule"),
    "keys": ("def keyed", "def other", "keyed, which has run keys"),
    "a new name": ("def pay", "def pay_order", 'aliases=["shop.pay"] to shop.pay_order'),
    "nothing to lose": ("def unkeyed", "def other", ""),
    "an alias": ("@durable_task\ndef sell", "@durable_task(aliases='shop.sell')\ndef vend", ""),
}


def filled(folder: Path, store: str | None = None) -> Terminal:
    terminal = Terminal(folder, store)
    (folder / "shop.py").write_text(SHOP)
    subprocess.run([sys.executable, "-B", "-c", FILL, terminal.store], cwd=folder, check=True, timeout=60)
    return terminal


@pytest.fixture(scope="module")
def shop_store(tmp_path_factory: pytest.TempPathFactory) -> str:
    return filled(tmp_path_factory.mktemp("shop")).store


def test_the_list_of_changes_says_what_the_check_finds() -> None:
    page = read_page("operations/code_changes.md")
    listed = {
        change.lower(): section.startswith("Changes that `doctor` finds")
        for section in page.split("\n### ")
        for change in re.findall(r"^- \*\*(.+?)\.\*\*", section, re.MULTILINE)
    }
    assert listed == {row: bool(problem) for row, (_, _, problem) in ROWS.items()}


@pytest.mark.slow
@pytest.mark.parametrize("row", ROWS | OTHERS)
def test_each_change_is_reported_or_passes(tmp_path: Path, shop_store: str, row: str) -> None:
    before, after, problem = (ROWS | OTHERS)[row]
    assert before in SHOP
    (tmp_path / "shop.py").write_text(SHOP.replace(before, after))
    done = Terminal(tmp_path, shop_store)("doctor", "--module", "shop", "--json")
    assert [problem in found for found in done.json["problems"]] == [True] * bool(problem), done.out
    assert done.code == bool(problem)


@pytest.mark.slow
@pytest.mark.gate_runs("sqlite")
def test_a_moved_module_gets_its_aliases_and_the_store_stays_as_it_is(tmp_path: Path, store: str) -> None:
    terminal = filled(tmp_path, store)
    (tmp_path / "sales.py").write_text(SHOP)

    def problems(*arguments: str) -> list[str]:
        out = terminal("doctor", "--module", *arguments).out
        assert out.startswith(("! ", "no problem found")), out  # No body has printed.
        # A PostgreSQL database starts with the subscriptions of other tests' tasks.
        return re.findall(r"^! .*(?:task|of) (?:shop|sales)\.(?:sell|greet|tidy|keyed).*", out, re.MULTILINE)

    found = problems("sales")
    assert len(found) == 4
    assert 'add aliases=["shop.sell"] to sales.sell' in found[2]
    assert problems("sales", *(f"--retired=shop.{name}" for name in ("sell", "greet", "tidy", "keyed"))) == []
    assert problems("shop") == []  # A subscription of sales.greet would be a problem now.


def test_a_store_that_needs_a_migration_is_refused_and_not_migrated(tmp_path: Path, store: str) -> None:
    terminal = Terminal(tmp_path, store)
    assert terminal.inside("migrate").code == 0
    psycopg = pytest.importorskip("psycopg") if "://" in store else None
    table = "effectlog.migrations" if psycopg else "effectlog_migrations"
    with closing(psycopg.connect(store) if psycopg else sqlite3.connect(store)) as connection:
        connection.execute(f"DELETE FROM {table} WHERE number = 111")
        connection.execute(f"DROP INDEX effectlog{'.' if psycopg else '_'}runs_by_message")
        connection.commit()
        done = terminal.inside("doctor", "--module", "json")
        assert (done.code, "'effectlog migrate' first" in done.err) == (1, True), done
        assert connection.execute(f"SELECT 1 FROM {table} WHERE number = 111").fetchall() == []


@pytest.mark.slow
def test_what_check_store_leaves_is_no_problem(tmp_path: Path) -> None:
    terminal = Terminal(tmp_path)
    assert terminal.inside("check-store", terminal.store).code == 0
    assert terminal("doctor", "--module", "json", "--json").json["problems"] == []


def test_retired_alone_is_a_usage_error(tmp_path: Path) -> None:
    assert Terminal(tmp_path).inside("doctor", "--retired", "shop.sell").code == 2


@durable_task
def compared(n: int) -> None: ...


class Reversing(JsonCodec):
    def encode(self, value: object, **_: Any) -> bytes:
        return super().encode(value)[::-1]


async def test_the_report_says_what_it_left_out(
    tmp_path: Path, store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(new_code, "_OLDEST", 3)
    async with EffectLog(store, codec=Reversing()) as log:
        await log.enqueue(compared, 0)
    async with EffectLog(store) as log:
        await log.enqueue_many(compared, [(n,) for n in range(4)])
    done = await asyncio.to_thread(Terminal(tmp_path, store).inside, "doctor", "--module", "json", "--json")
    name = compared.spec.name
    assert done.json["compared"] == 2
    assert done.json["left_out"] == [
        f"2 runs of {name}, after the oldest 3",
        f"1 run of {name}, damaged or written by another codec",
    ]
