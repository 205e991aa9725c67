"""Danger: an effect writes its result into an argument, and a replay goes on without it."""

from __future__ import annotations

import subprocess
import sys
import uuid
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, Session, mapped_column

from effectlog import EffectLog, EffectLogWarning, Retry, durable_task, effect
from effectlog._core.checks import changed_arguments

WARNING = "changed its argument 'order'"


@dataclass
class Order:
    charge_id: str = ""


def run(body: Any) -> Any:
    with EffectLog(":memory:") as log:
        return log.sync.run(durable_task(name=uuid.uuid4().hex, retry=Retry(delay=0))(body))


@pytest.mark.parametrize(
    ("make", "write"),
    [
        (dict, lambda order: order.update(charge_id="ch_1")),
        (lambda: {"paid": []}, lambda order: order["paid"].append("ch_1")),
        (Order, lambda order: setattr(order, "charge_id", "ch_1")),
        (dict, lambda order: order.update(charge=object())),
    ],
    ids=["dict", "nested", "dataclass", "unstorable"],
)
def test_a_write_warns_once_at_the_effect_and_keeps_the_result(make: Any, write: Any) -> None:
    @effect(key="charge:{n}")
    def charge(n: int, order: Any) -> int:
        write(order)
        return n

    with pytest.warns(EffectLogWarning, match=WARNING) as seen:
        assert run(lambda: [charge(n, make()) for n in range(2)]) == [0, 1]
    assert [(one.filename, one.lineno) for one in seen] == [(__file__, charge.__code__.co_firstlineno)]


def test_a_write_before_a_final_error_warns() -> None:
    @effect(key="charge", final=ValueError)
    async def charge(order: dict[str, str]) -> None:
        order["state"] = "declined"
        raise ValueError

    async def pay() -> None:
        with suppress(ValueError):
            await charge({})

    with pytest.warns(EffectLogWarning, match=WARNING):
        run(pay)


def test_the_first_success_is_checked_after_failed_requests() -> None:
    outages = [ConnectionError(), ConnectionError()]

    @effect(key="charge", not_applied=ConnectionError)
    def charge(order: dict[str, str]) -> None:
        if outages:
            raise outages.pop()
        order["charge_id"] = "ch_1"

    with pytest.warns(EffectLogWarning, match=WARNING):
        run(lambda: charge({}))


def test_ever_fewer_calls_are_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    checked, real = [], changed_arguments.fingerprint
    monkeypatch.setattr(changed_arguments, "fingerprint", lambda value: checked.append(value) or real(value))
    charge = effect(key="{n}", name="counted")(lambda n: n)
    run(lambda: [charge(n) for n in range(1, 41)])
    assert checked == [1, 2, 4, 8, 16, 32]


def test_a_client_and_the_functions_own_keywords_may_change(recwarn: Any) -> None:
    @effect(key="charge", ignore=["client"])
    def charge(client: list[int], **fields: int) -> None:
        client.append(fields.pop("cents"))

    sent: list[int] = []
    run(lambda: charge(sent, cents=5))
    assert (sent, list(recwarn)) == ([5], [])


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
def test_an_sqlalchemy_row_warns_only_of_the_effects_unsaved_write(
    recwarn: Any, who: str, model: Any
) -> None:
    @effect(key="charge", ignore=["session"])
    def charge(session: Session, order: Row) -> None:
        if who != "task":
            order.charge_id = "ch_1"
        if "commits" in who:
            session.commit()

    def pay() -> None:
        Base.metadata.create_all(engine := create_engine("sqlite://"))
        with Session(engine) as session:
            session.add(order := model(id=1))
            session.commit()
            if who == "task":
                order.charge_id = "pending"
            charge(session, order)
            assert "commits" not in who or not session.in_transaction()
            session.commit()
        engine.dispose()

    run(pay)
    assert [WARNING in str(one.message) for one in recwarn] == [True] * (who == "effect")


DJANGO = """
import warnings, django
from django.conf import settings
settings.configure(INSTALLED_APPS=["effectlog.django"], DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}})
django.setup()
from asgiref.sync import sync_to_async
from django.db import connection, models
from effectlog import EffectLog, durable_task, effect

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

@durable_task
def pay(order):
    order.state = "the task's own, unsaved"
    effect(key="charge")(write)(order)

@durable_task
async def pay_async(order):
    @effect(key="charge", name=write.__name__ + " async")
    async def charge(orders): await sync_to_async(write)(orders[0])
    await charge([order])

with EffectLog("runs.db") as log:
    for write in (assigns, fills_json, reads, saves, saves_expression, updates):
        for task in (pay, pay_async):
            with warnings.catch_warnings(record=True) as seen:
                log.sync.run(task, Order.objects.create())
            print(*(write.__name__ for one in seen if "changed its argument" in str(one.message)))
"""


@pytest.mark.slow
def test_a_django_row_warns_only_of_the_effects_unsaved_write(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(DJANGO)
    done = subprocess.run(
        [sys.executable, "shop.py"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout.split()) == (0, ["assigns"] * 2 + ["fills_json"] * 2), done.stderr
