"""An SQLAlchemy row is fingerprinted by its class and identity, and is never stored."""

from __future__ import annotations

import dataclasses
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import ForeignKey, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, Session, mapped_column, relationship
from sqlmodel import Field, SQLModel

from effectlog import EffectLog, EncodingError, Retry, RunFailed, durable_task, effect
from effectlog._core.keys.template import KeyTemplate
from effectlog.codec import fingerprint, register


class Base(DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoice"
    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int]


class Voucher(SQLModel, table=True):
    id: int = Field(primary_key=True)
    cents: int


class Fee(MappedAsDataclass, Base):
    __tablename__ = "fee"
    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int]


class Cart(MappedAsDataclass, Base):
    __tablename__ = "cart"
    id: Mapped[int] = mapped_column(primary_key=True)
    items: Mapped[list[Item]] = relationship(back_populates="cart", default_factory=list)


class Item(MappedAsDataclass, Base):
    __tablename__ = "item"
    id: Mapped[int] = mapped_column(primary_key=True)
    cart_id: Mapped[int] = mapped_column(ForeignKey("cart.id"), init=False)
    cart: Mapped[Cart] = relationship(back_populates="items", init=False)


sent: list[Any] = []
engines: list[Any] = []


@pytest.fixture
def session(tmp_path: Path) -> Iterator[Session]:
    sent.clear()
    engines[:] = [engine := create_engine(f"sqlite:///{tmp_path}/shop.db")]
    Base.metadata.create_all(engine)
    SQLModel.metadata.tables["voucher"].create(engine)
    with Session(engine) as opened:
        opened.add_all([cls(id=n, cents=100) for cls in (Invoice, Voucher, Fee) for n in (1, 2)])
        opened.commit()
        yield opened
    engine.dispose()


@pytest.mark.parametrize("cls", [Invoice, Voucher])
def test_a_row_has_one_fingerprint_in_every_state_and_needs_no_query(session: Session, cls: Any) -> None:
    row, other, queries = session.get(cls, 1), session.get(cls, 2), list[Any]()
    event.listen(engines[0], "before_cursor_execute", lambda *query: queries.append(query))
    first, row.cents = fingerprint(row), 80
    assert first == fingerprint(row) != fingerprint(other)
    session.expire(row)
    assert fingerprint(row) == first
    session.close()
    assert (fingerprint(row), queries) == (first, [])


def test_the_class_counts(session: Session) -> None:
    assert fingerprint(session.get(Invoice, 1)) != fingerprint(session.get(Voucher, 1))


@pytest.mark.parametrize("cls", [Invoice, Voucher])
def test_a_pending_row_is_refused_with_a_cure_that_works(session: Session, cls: Any) -> None:
    session.add(row := cls(id=3, cents=1))
    with pytest.raises(EncodingError, match=r"session.flush\(\)"):
        fingerprint(row)
    session.flush()
    assert fingerprint(row)


def test_a_mapped_dataclass_keeps_the_fingerprint_of_its_fields(session: Session) -> None:
    plain = dataclasses.make_dataclass("Fee", ["id", "cents"])(1, 100)
    assert fingerprint(session.get(Fee, 1)) == fingerprint(Fee(id=1, cents=100)) == fingerprint(plain)


def test_a_mapped_dataclass_without_readable_fields_has_its_identity(session: Session) -> None:
    session.add(cart := Cart(id=1, items=[Item(id=1)]))
    session.commit()
    in_a_cycle = fingerprint(cart)
    session.expire(cart)
    session.close()
    assert fingerprint(cart) == in_a_cycle


@effect(key="charge:{row.id}")
def charge(row: Any) -> None:
    sent.append(row.cents)


@effect(key="refund")
def refund(row: Any) -> None:
    sent.append("refund")


@effect(key="reserve", undo=refund)
def reserve(row: Any) -> None:
    sent.append("reserve")


@durable_task(retry=Retry(max_attempts=2, delay=0.0))
def pay(row: Any, undoable: bool = False) -> None:
    with Session(engines[0]) as session:
        found = session.get(Invoice, row)
        (reserve if undoable else charge)(found)
        found.cents -= 50
        session.commit()
        if found.cents:
            raise ConnectionError


async def test_an_effect_replays_although_its_row_has_changed(session: Session, tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "runs.db") as log:
        await log.run(pay, 1)
    assert (sent, session.get(Invoice, 1).cents) == ([100], 0)


@pytest.mark.parametrize("cls", [Invoice, Voucher, Fee])
async def test_a_task_is_told_to_take_the_id(session: Session, tmp_path: Path, cls: Any) -> None:
    async with EffectLog(tmp_path / "runs.db") as log:
        with pytest.raises(EncodingError, match="pass its id"):
            await log.enqueue(pay, session.get(cls, 1))


async def test_a_row_for_an_undo_is_refused_before_anything_is_sent(session: Session, tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "runs.db") as log:
        with pytest.raises(RunFailed, match=r"was not sent.*pass its id"):
            await log.run(pay, 1, undoable=True)
    assert sent == []


def test_equal_fingerprints_of_rows_and_encoded_classes_match_no_changed_key(session: Session) -> None:
    class Tags(dict[str, int]):
        pass

    class MoreTags(Tags):
        pass

    register(Tags, encode=len, decode=lambda cls, _: cls(), subclasses=True)
    template = KeyTemplate("{n}", charge, ["n", "row"])
    for row in (*(session.get(cls, 1) for cls in (Invoice, Voucher, Fee)), MoreTags()):
        assert not template.is_determined({"n": 1, "row": [row]})


def test_looking_for_rows_imports_no_framework() -> None:
    code = """if True:
        import sys
        from effectlog.codec import orm_rows as rows
        assert rows.rows_in([object()]) == []
        rows.check_saved("pay", {"a": [object()]}), rows.load([]), rows.refresh([]), rows.deleted_key([], "pk")
        assert not {"django", "asgiref", "sqlalchemy"} & sys.modules.keys()
    """
    subprocess.run([sys.executable, "-c", code], check=True)


class Basket(MappedAsDataclass, Base):
    __tablename__ = "basket"
    id: Mapped[int] = mapped_column(primary_key=True)
    fee_id: Mapped[int] = mapped_column(ForeignKey("fee.id"))
    fee: Mapped[Fee] = relationship(init=False)


async def test_a_dataclass_row_that_an_async_session_cannot_load_counts_by_its_identity(
    session: Session,
) -> None:
    session.add_all([Basket(id=1, fee_id=1), Basket(id=2, fee_id=1)])
    session.commit()
    engine = create_async_engine(session.get_bind().url.set(drivername="sqlite+aiosqlite"))
    async with AsyncSession(engine) as opened:
        first, second = await opened.get(Basket, 1), await opened.get(Basket, 2)
        unloaded = fingerprint(first)
        assert unloaded == fingerprint(first) != fingerprint(second)
        await opened.refresh(first, ["fee"])  # The session still works.
        assert fingerprint(first) == fingerprint(session.get(Basket, 1))  # Its fields, as in stored records.
    await engine.dispose()
    session.expire(detached := session.get(Basket, 1))
    session.close()
    assert fingerprint(detached) == unloaded


def test_an_outage_does_not_change_a_dataclass_rows_fingerprint(session: Session) -> None:
    session.expire(row := session.get(Fee, 1))
    session.execute(text("DROP TABLE fee"))
    with pytest.raises(EncodingError, match="no such table"):
        fingerprint(row)
