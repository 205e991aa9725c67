"""Danger: an effect writes its result into an argument, and a replay goes on without it."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections import Counter, OrderedDict
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pydantic import BaseModel
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, Session, mapped_column
from support.on_each_store import asked, reached, store
from support.providers import Providers, answer, current, providers, question_of, send, task

from effectlog import Applied, EffectLog, Retry, RunFailed, RunHeld, effect, signal
from effectlog._core.effects import written_arguments
from effectlog._core.engine.engine import Engine
from effectlog.store import commands as c
from effectlog.testing import crash_matrix

__all__ = ["providers", "store"]
pytestmark = pytest.mark.usefixtures("providers")


@dataclass
class Order:
    charge_id: str = ""

    @cached_property
    def label(self) -> str:
        return f"order {self.charge_id}"


@dataclass(slots=True)
class SlottedOrder:
    charge_id: str = ""


class StructOrder(msgspec.Struct):
    charge_id: str = ""


class ModelOrder(BaseModel):
    charge_id: str = ""


def assign(order: Any) -> None:
    order.charge_id = "ch_1"


def is_held_at_replay(body: Any) -> bool:
    with EffectLog(":memory:") as log:
        try:
            log.sync.run(task(lambda: (body(), current.interrupt())[1]))
        except RunHeld:
            (question,) = log.sync.list_questions()
            assert "wrote into its argument 'order'" in question.text
            return True
    return False


@effect(key="refund")
def refund() -> None:
    current.request("refund")


@effect(key="charge:{number}", name="written.charge", undo=refund)
def charge(order: dict[str, str], number: int = 0) -> str:
    order["charge_id"] = current.request(f"charge {number}")
    return order["charge_id"]


# --- What counts as a write ---------------------------------------------------------------------------------

WRITES = {
    "dict": (dict, lambda order: order.update(charge_id="ch_1")),
    "nested": (lambda: {"paid": []}, lambda order: order["paid"].append("ch_1")),
    "only a type": (lambda: {"sum": Decimal(5)}, lambda order: order.update(sum="5")),
    "a date": (lambda: [date(2027, 1, 1)], lambda order: order.insert(0, order.pop().replace(day=2))),
    "no plain data": (OrderedDict, lambda order: order.update(charge_id="ch_1")),
    "unstorable": (dict, lambda order: order.update(charge=object())),
    "circular": (list, lambda order: order.append(order)),
    **{cls.__name__: (cls, assign) for cls in (Order, SlottedOrder, StructOrder, ModelOrder)},
}
NO_WRITES = {
    "a cached property": (Order, lambda order: order.label),
    "an equal value": (lambda: {"a": "x", "b": "y"}, lambda order: order.update(a=order.pop("a"))),
    "a write that is taken back": (list, lambda order: (order.append(1), order.pop())),
    "a copy": (dict, lambda order: dict(order).update(charge_id="ch_1")),
}


@pytest.mark.parametrize("case", [*WRITES, *NO_WRITES])
def test_a_replay_is_held_only_after_a_write(case: str) -> None:
    make, write = (WRITES | NO_WRITES)[case]

    @effect(key="charge")
    def charge(order: Any) -> None:
        write(order)
        current.request("charge")

    assert is_held_at_replay(lambda: charge(make())) == (case in WRITES)
    assert current.applied == ["charge"]


async def test_a_run_without_a_replay_is_not_stopped(log: EffectLog) -> None:
    assert await log.run(task(lambda: (charge(order := {}), order)[1])) == {"charge_id": "charge 0"}


def test_a_write_in_a_rare_branch_is_found() -> None:
    @effect(key="charge:{number}")
    def charge(number: int, order: list[int]) -> None:
        order += [number] * (number == 6)

    assert is_held_at_replay(lambda: [charge(number, []) for number in range(10)])


def test_a_client_and_the_functions_own_keywords_may_change() -> None:
    @effect(key="charge", ignore=["client"])
    def charge(client: list[int], **fields: int) -> None:
        client.append(fields.pop("cents"))

    sent: list[int] = []
    assert (is_held_at_replay(lambda: charge(sent, cents=5)), sent) == (False, [5])


async def test_a_write_before_a_final_error_holds_the_replay_of_that_error(log: EffectLog) -> None:
    @effect(key="charge", final=ValueError)
    async def charge(order: dict[str, str]) -> None:
        order["state"] = "declined"
        raise ValueError

    async def pay() -> None:
        with suppress(ValueError):
            await charge({})
        current.interrupt()

    assert "its argument 'order'" in (await question_of(log, task(pay))).text


async def test_a_write_before_a_lost_answer_holds_the_replay_of_a_persons_answer(log: EffectLog) -> None:
    @effect(key="charge", in_doubt="hold")
    def charge(order: dict[str, str]) -> None:
        order["reference"] = "r_1"
        raise TimeoutError

    with pytest.raises(RunHeld) as held:
        await log.run(pays := task(lambda: charge({}), key="order"))
    await log.resolve(held.value.run_id, "charge", Applied(None), by="Ada")
    assert "its argument 'order'" in (await question_of(log, pays)).text


async def test_a_resend_is_no_replay(log: EffectLog, providers: Providers) -> None:
    @effect(key="charge", not_applied=ConnectionRefusedError)
    def charge(order: dict[str, str]) -> None:
        order["api_version"] = "2"  # As some SDKs do.
        current.request("charge")

    providers.down("charge")
    await log.run(task(lambda: charge({})))
    assert providers.requests == {"charge": 2}


@pytest.mark.parametrize("when", ["before the request", "after the request"])
async def test_the_tasks_own_change_holds_nothing(log: EffectLog, when: str) -> None:
    @effect(key="report")
    async def report(rows: list[int]) -> None: ...

    async def reports() -> None:
        sending = asyncio.ensure_future(report(rows := [1]))
        if when == "after the request":
            await sending
        rows.append(2)
        await sending
        current.interrupt()

    await log.run(task(reports))


async def test_a_task_that_is_only_its_effect_is_never_held(log: EffectLog) -> None:
    @effect(key="charge", in_doubt="hold")
    def charge(order: dict[str, str]) -> None:
        order["reference"] = "r_1"
        raise TimeoutError

    with pytest.raises(RunHeld) as held:
        await log.run(pays := task(charge, key="order"), {})
    await log.resolve(held.value.run_id, "charge", Applied(None), by="Ada")
    await log.run(pays, {})


# --- The question -------------------------------------------------------------------------------------------


@signal(key="go:{number}")
def go(number: int) -> bool:
    raise NotImplementedError


async def test_one_approval_covers_every_call_wake_up_and_retry(store: str, providers: Providers) -> None:
    def sells() -> None:
        for number in range(3):
            with suppress(Exception):
                charge({}, number)
            go(number)
        send("ship")

    providers.down("ship")
    async with EffectLog(store) as log:
        run = await log.enqueue(selling := task(sells, Retry(max_attempts=1)))
        async with log.worker(tasks=[selling]):
            for number in range(3):
                await reached(run, "waiting")
                await run.send(f"go:{number}", True, by="Ada")
                if not number:
                    await answer(log, "approve", *await asked(run))
            await reached(run, "failed")
            await run.retry()
            record = await reached(run, "succeeded", "held")
    assert [one.effect_key for one in record.questions] == ["run:writes:written.charge"]
    assert providers.applied == ["charge 0", "charge 1", "charge 2", "ship"]


@pytest.mark.parametrize("options", [{}, {"on_divergence": "fail"}, {"ignore": "card"}], ids=str)
async def test_a_task_that_needs_the_write_finishes_after_the_advised_deploy(
    log: EffectLog, providers: Providers, options: dict[str, str]
) -> None:
    deployed = False

    def sells(card: str = "visa") -> None:
        charge_id = charge(order := {})
        if deployed:
            order["charge_id"] = charge_id
        current.interrupt()
        send(f"receipt for {order.get('charge_id')}")

    question = await question_of(log, selling := task(sells, "caller", key="order", **options))
    assert "first deploy code that takes it from the result" in question.text
    deployed = True
    await answer(log, "approve", question)
    await log.run(selling)
    assert providers.applied == ["charge 0", "receipt for charge 0"]


async def test_a_rejection_starts_no_fallback_and_no_undo(log: EffectLog, providers: Providers) -> None:
    def sells() -> None:
        try:
            charge({})
        except Exception:
            send("wallet")
        current.interrupt()

    await answer(log, "reject", await question_of(log, selling := task(sells, key="a", on_failure="undo")))
    with pytest.raises(RunFailed, match=r"Ada has not let run .* without an undo"):
        await log.run(selling)
    assert (providers.applied, len(await log.list_runs())) == (["charge 0"], 1)


def test_the_crash_matrix_names_the_hold_and_its_cure() -> None:
    @effect(key="charge", in_doubt="hold")
    def charge(order: dict[str, str]) -> None:
        order["charge_id"] = "ch_1"

    report = crash_matrix(task(lambda: charge({})))
    assert "held before a replay" in str(report.notices)
    assert "Return the new value" in str(report.notices)


# --- The note and its cost ----------------------------------------------------------------------------------


async def test_the_note_goes_to_the_store_before_the_outcome(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    posted, post = [], Engine.post

    def watched(engine: Engine, command: Any, **options: Any) -> Any:
        posted.append(type(command))
        return post(engine, command, **options)

    monkeypatch.setattr(Engine, "post", watched)
    await log.run(task(lambda: [charge({}, number) for number in range(2)]))
    assert [one for one in posted if one in (c.Mark, c.FinishEffect)] == [c.Mark, *[c.FinishEffect] * 2]


async def test_a_transactional_effect_commits_the_note_with_its_outcome(
    store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    @effect(key="book", transactional=True)
    def book(order: dict[str, int]) -> None:
        order["id"] = 1

    @effect(key="book", transactional=True)
    async def book_async(order: dict[str, int]) -> None:
        order["id"] = 1

    async def books() -> None:
        await (book_async({}) if "://" in store else asyncio.to_thread(book, {}))
        current.interrupt()

    monkeypatch.setattr("effectlog._core.effects.call.post_note", lambda *_: None)  # As a kill would.
    async with EffectLog(store) as log:
        assert "its argument 'order'" in (await question_of(log, task(books))).text


@pytest.mark.parametrize(
    "make",
    [lambda: {"at": datetime.now(UTC), "sum": Decimal(1)}, Order, SlottedOrder, StructOrder, ModelOrder],
    ids=["dict", "dataclass", "slots", "struct", "pydantic"],
)
def test_unchanged_plain_data_is_not_walked_or_fingerprinted_again(
    monkeypatch: pytest.MonkeyPatch, make: Any
) -> None:
    work, rows = Counter[str](), [make() for _ in range(1000)]
    for name in ("fingerprint", "WatchedRows", "snapshot"):
        real = getattr(written_arguments, name)
        counted = lambda value, name=name, real=real: work.update([name]) or real(value)  # noqa: E731
        monkeypatch.setattr(written_arguments, name, counted)
    export = effect(key="{number}")(lambda number, order: number)
    assert not is_held_at_replay(lambda: [export(number, rows) for number in range(3)])
    assert work == {"snapshot": 6}


# --- Rows ---------------------------------------------------------------------------------------------------


class Base(DeclarativeBase): ...


class Row(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    charge_id: Mapped[str | None]


class DataRow(MappedAsDataclass, Base):
    __tablename__ = "data_orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    charge_id: Mapped[str | None] = mapped_column(default=None)


@pytest.mark.parametrize("model", [Row, DataRow])
@pytest.mark.parametrize("who", ["effect", "effect, and commits", "task"])
def test_an_sqlalchemy_row_holds_only_after_the_effects_unsaved_write(who: str, model: Any) -> None:
    @effect(key="charge", ignore=["session"])
    def charge(session: Session, order: Row) -> None:
        if who != "task":
            order.charge_id = "ch_1"
        if "commits" in who:
            session.commit()

    def pay() -> None:
        Base.metadata.create_all(engine := create_engine("sqlite://"))
        with ExitStack() as stack:
            stack.callback(engine.dispose)
            session = stack.enter_context(Session(engine))
            session.add(order := model(id=1))
            session.commit()
            if who == "task":
                order.charge_id = "pending"
            charge(session, order)
            assert "commits" not in who or current.interrupted or not session.in_transaction()
            session.commit()

    assert is_held_at_replay(pay) == (who == "effect")


DJANGO = """
import django
from django.conf import settings
settings.configure(INSTALLED_APPS=["effectlog.django"], DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}})
django.setup()
from asgiref.sync import sync_to_async
from django.db import connection, models
from effectlog import EffectLog, Retry, RunHeld, current_attempt, durable_task, effect

class Order(models.Model):
    id = models.AutoField(primary_key=True)
    cents = models.IntegerField(default=0)
    notes = models.JSONField(default=dict)
    state = models.TextField()
    class Meta:
        app_label = "effectlog"

with connection.schema_editor() as editor:
    editor.create_model(Order)

def assigns(order): order.cents = 5
def fills_json(order): order.notes["charge"] = "ch_1"
def reads(order): order.cents
def saves(order): order.cents = 5; order.save(update_fields=["cents"])
def saves_expression(order): order.cents = models.F("cents") + 1; order.save()
def updates(order): order.cents = 5; Order.objects.update(cents=5)

def fail_once():
    if current_attempt().number == 1: raise LookupError

@durable_task(retry=Retry(delay=0))
def pay(order):
    order.state = "the task's own, unsaved"
    effect(key="charge")(write)(order)
    fail_once()

@durable_task(retry=Retry(delay=0))
async def pay_async(order):
    @effect(key="charge", name=write.__name__ + " async")
    async def charge(orders): await sync_to_async(write)(orders[0])
    await charge([order])
    fail_once()

with EffectLog("runs.db") as log:
    for write in (assigns, fills_json, reads, saves, saves_expression, updates):
        for task in (pay, pay_async):
            try:
                log.sync.run(task, Order.objects.create())
            except RunHeld:
                print(write.__name__)
"""


@pytest.mark.slow
def test_a_django_row_holds_only_after_the_effects_unsaved_write(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(DJANGO)
    done = subprocess.run(
        [sys.executable, "shop.py"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout.split()) == (0, ["assigns"] * 2 + ["fills_json"] * 2), done.stderr


def test_the_write_of_a_refused_request_holds_no_replay_of_another_item() -> None:
    requests: list[int] = []

    @effect(key="ship:{item[id]}", not_applied=ConnectionRefusedError)
    def ship(item: dict[str, Any]) -> None:
        requests.append(item["id"])
        if requests == [1, 2]:
            item["error"] = "busy"
            raise ConnectionRefusedError

    with EffectLog(":memory:") as log:
        log.sync.run(task(lambda: [ship({"id": number}) for number in (1, 2)]))
    assert requests == [1, 2, 2]
