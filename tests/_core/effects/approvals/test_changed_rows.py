"""Danger: a row keeps its fingerprint while its fields change, so other values go than a person saw."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlmodel import Field, Session, SQLModel, create_engine
from support.polling import eventually

from effectlog import EffectLog, QuestionRecord, Retry, Run, RunRecord, durable_task, effect
from effectlog.codec import register

pytestmark = pytest.mark.framework


class Payout(SQLModel, table=True):
    id: int = Field(primary_key=True)
    cents: int


class Quote:
    """Registered by its name alone."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __str__(self) -> str:
        return f"{self.name} at {bank['rate']}"


register(Quote, encode=lambda quote: quote.name, decode=Quote)
bank: dict[str, Any] = {}
sent: list[int] = []


@pytest.fixture(autouse=True)
def _bank(tmp_path: Path) -> Iterator[None]:
    sent.clear()
    bank.update(engine=create_engine(f"sqlite:///{tmp_path}/bank.db"), rate=1, errors=[], tried=set())
    SQLModel.metadata.tables["payout"].create(bank["engine"])
    change(100)
    yield
    bank["engine"].dispose()


def change(cents: int) -> None:
    with Session(bank["engine"]) as session:
        session.merge(Payout(id=1, cents=cents))
        session.commit()


@effect(
    key="pay:{payout.id}", approval="Pay {payout}?", not_applied=ConnectionRefusedError, in_doubt="resend"
)
def pay(payout: Payout) -> None:
    bank["tried"].add(payout.cents)
    if bank["errors"]:
        change(9999)
        raise bank["errors"].pop()
    sent.append(payout.cents)


@durable_task(retry=Retry(max_attempts=2, delay=0.0))
def pays() -> None:
    with Session(bank["engine"]) as session:
        pay(session.get(Payout, 1))


@effect(key="buy", approval="Buy {quote}?")
def buy(quote: Quote) -> None:
    sent.append(bank["rate"])


@durable_task(retry=Retry(max_attempts=1))
def buys() -> None:
    buy(Quote("gold"))


async def held(run: Run[Any]) -> RunRecord:
    return await eventually(run.record, lambda record: record.state == "held", timeout=30)


async def question(run: Run[Any]) -> QuestionRecord:
    (found,) = [one for one in (await held(run)).questions if one.open]
    return found


async def approve(log: EffectLog, asked: QuestionRecord) -> None:
    await log.approve(asked.run_id, asked.effect_key, by="ann", question=asked.id)


async def test_each_change_of_a_shown_field_needs_a_new_approval(log: EffectLog) -> None:
    async with log.worker(tasks=[pays]):
        run = await log.enqueue(pays)
        for shown, then in ((100, 9999), (9999, 100), (100, 100)):
            asked = await question(run)
            assert (asked.text, sent) == (f'Pay "Payout(id=1, cents={shown})"?', [])
            change(then)
            await approve(log, asked)
        await run.result(30)
    assert sent == [100]


async def test_the_changed_text_of_a_registered_class_needs_a_new_approval(log: EffectLog) -> None:
    async with log.worker(tasks=[buys]):
        run = await log.enqueue(buys)
        first, bank["rate"] = await question(run), 2
        await approve(log, first)
        second = await question(run)
        assert (second.text, sent) == ('Buy "gold at 2"?', [])
        await approve(log, second)
        await run.result(30)
    assert sent == [2]


async def test_a_used_approval_covers_no_retry_with_other_values(log: EffectLog) -> None:
    bank["errors"] = [ConnectionRefusedError()] * 3
    async with log.worker(tasks=[pays]):
        run = await log.enqueue(pays)
        await approve(log, await question(run))
        second = await question(run)
        assert (second.text, bank["tried"]) == ('Pay "Payout(id=1, cents=9999)"?', {100})


async def test_a_doubt_is_not_resent_with_other_values(log: EffectLog) -> None:
    bank["errors"] = [TimeoutError()] * 3
    async with log.worker(tasks=[pays]):
        run = await log.enqueue(pays)
        await approve(log, await question(run))
        record = await held(run)
    assert (bank["tried"], record.effects[0].in_doubt) == ({100}, True)
    assert "its approval showed has changed" in str(record)
