"""Danger: an ignored argument reaches the store, a worker or another caller, or nothing resumes its run."""

from __future__ import annotations

import asyncio
import gc
import io
import logging
import sqlite3
import threading
import weakref
from contextlib import closing
from functools import partial
from typing import Any

import pytest
import wrapt
from support.cards import Declined, charging, declines, lending, times_out
from support.on_each_store import log, reached, store
from support.polling import eventually
from support.providers import current, providers, send_async, task

from effectlog import (
    ConfigurationError,
    EffectLog,
    EffectRejected,
    EncodingError,
    IdempotencyConflict,
    NotApplied,
    Retry,
    RunHeld,
    current_log,
    durable_task,
    effect,
)
from effectlog._core.runs import once, run_here
from effectlog._core.worker import maintenance
from effectlog.testing import crash_matrix

__all__ = ["log", "providers", "store"]


class Shop:
    def __init__(self, account: str = "main") -> None:
        self.account, self.lock, self.keys = account, threading.Lock(), []

    @durable_task(key="{self.account}:{order}", retry="caller", ignore=["self", "card"])
    @effect(key="charge", in_doubt="hold", final=Declined, ignore=["self", "api_key"])
    def pay(self, order: int, card: str, api_key: str = "default", cents: int = 5) -> int:
        self.keys.append(api_key)
        if card.endswith("expired"):
            raise Declined
        return cents


# --- What a call lends --------------------------------------------------------------------------------------


def test_the_function_gets_the_callers_objects_and_nothing_keeps_them(tmp_path, caplog, recwarn) -> None:
    caplog.set_level(logging.DEBUG)
    shop = Shop()
    with EffectLog(tmp_path / "shop.db") as log:
        with pytest.raises(Declined):
            shop.pay(1, "secret card, expired", "secret key")
        assert shop.pay(1, "secret card", api_key="another secret") == 5
        assert shop.keys == ["secret key", "another secret"]
        (record,) = log.sync.list_runs()
    assert record.args == {"order": 1, "cents": 5, "(ignored)": ["api_key", "card", "self"]}
    assert b"secret" not in b"".join(file.read_bytes() for file in tmp_path.glob("*.db*") if file.is_file())
    assert "secret" not in caplog.text
    assert not recwarn.list


async def test_an_attempt_that_outlives_its_call_drops_the_lent_objects(log) -> None:
    from effectlog._core.context import attempt_or_none

    kept = []

    @lending
    async def pay(card: Shop) -> None:
        kept.append(attempt_or_none())  # As a pooled connection does, through its context.

    lent = weakref.ref(shop := Shop())
    await pay(shop)
    del shop
    assert kept
    # The loop has yet to drop its finished callbacks, and Django's thread its last job.
    await eventually(lambda: (gc.collect(), lent())[1] is None)


def test_each_way_to_call_lends_and_a_key_may_read_a_lent_object(store) -> None:
    shop, other = Shop(), Shop("other")
    with EffectLog(store) as log:
        shop.pay.once("a key", 1, "A", "once")
        log.sync.run(Shop.pay, shop, 2, "A", "run")
        shop.pay.with_options(correlation_id="Ada")(3, "A", cents=7)
        other.pay(3, "A")
        with pytest.raises(IdempotencyConflict, match="value for cents"):
            shop.pay(3, "A", cents=8)
    assert (shop.keys, other.keys) == (["once", "run", "default"], ["default"])


async def test_a_redelivered_webhook_ships_once_the_conflicts_advice_is_followed(log, providers) -> None:
    async def deliver(event: str, sent_at: int) -> None:
        await send_async(event)

    before = task(deliver, "caller", key="{event}")
    providers.down("paid")
    with pytest.raises(ConnectionRefusedError):
        await before("paid", 1)
    with pytest.raises(IdempotencyConflict, match=r'key=\.\.\., ignore=\["sent_at"\]'):
        await before("paid", 2)
    after = lending(deliver, "sent_at", "{event}", aliases=before.spec.name)
    await after("paid", 3)
    await after("paid", 4)
    assert providers.applied == ["paid"]


async def test_code_without_ignore_does_not_execute_the_run_with_a_default(log, providers) -> None:
    async def pay(card: str = "default") -> None:
        await send_async(card)

    providers.down("A")
    with pytest.raises(ConnectionRefusedError):
        await (pays := lending(pay))("A")
    with pytest.raises(TypeError, match="ignore"):
        await task(pay, "caller", key="order", aliases=pays.spec.name)()
    assert not providers.applied


async def test_a_repeat_may_spell_out_a_default(log, providers) -> None:
    @lending
    async def pay(card: str, currency: str = "eur") -> str:
        return await send_async(card)

    declines("A")
    with pytest.raises(Declined):
        await pay("A")
    assert await pay("B", "eur") == "B"


async def test_a_second_attempt_gets_no_used_up_file(log, providers) -> None:
    @lending
    async def upload(card: io.StringIO) -> None:
        text = card.read()
        providers.interrupt()
        await send_async(text)

    with pytest.raises(TypeError, match="Call again with a fresh one"):
        await upload(io.StringIO("text"))
    await upload(io.StringIO("text"))
    assert providers.applied == ["text"]


def test_the_crash_matrix_lends_in_every_round() -> None:
    crash_matrix(Shop.pay, shop := Shop(), 1, "A", "lent").raise_if_unsafe()
    assert set(shop.keys) == {"lent"}


async def test_ignore_implies_that_the_caller_retries(log, providers) -> None:
    pay = durable_task(key="order", ignore="card")(charging())
    providers.down("A")
    with pytest.raises(ConnectionRefusedError):
        await pay("A")
    assert (await pay("B"), providers.requests) == ("B", {"A": 1, "B": 1})


# --- Refusals -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"key": "k", "retry": Retry(), "ignore": "card"}, 'needs key= and retry="caller".*Remove retry='),
        ({"retry": "caller", "ignore": "card"}, 'needs key= and retry="caller".*Add key='),
        ({"key": "k", "ignore": "card", "on_failure": "undo"}, "ignore= implies .* excludes on_failure="),
        (
            {"key": "k", "retry": "caller", "ignore": ["crad"]},
            "'crad', which is not among its parameters: card",
        ),
        ({"key": "k", "retry": "caller", "ignore": True}, "ignore="),
    ],
)
def test_a_declaration_that_cannot_work_is_refused(options: dict[str, Any], why: str) -> None:
    with pytest.raises(ConfigurationError, match=why):
        durable_task(**options)(lambda card: card)


async def test_an_enqueue_and_a_connection_are_refused_and_record_nothing(log) -> None:
    pay = lending(charging())
    with pytest.raises(ConfigurationError, match="enqueue another task"):
        await log.enqueue(pay, "A")
    with pytest.raises(ConfigurationError, match="enqueue another task"):
        await log.enqueue_many(pay, [("A",)])
    with closing(sqlite3.connect(":memory:")) as lent, pytest.raises(ConfigurationError, match="session"):
        await pay(lent)
    assert await log.list_runs() == []


async def test_an_unstorable_argument_leads_to_ignore_unless_it_is_a_connection(log) -> None:
    async def pay(client: object) -> None: ...

    with pytest.raises(EncodingError, match=r'key=\.\.\., ignore=\["client"\].*effect'):
        await task(pay, key="order")(Shop())
    with closing(sqlite3.connect(":memory:")) as connection, pytest.raises(EncodingError) as caught:
        await task(pay, key="order")(connection)
    assert "ignore=" not in str(caught.value)


async def deliver(client: object) -> None:
    await send_async("paid")


async def refusals(start: Any) -> list[str]:
    """Return the messages for a second value under one key, and for a value that can't be stored."""
    await start(1)
    with pytest.raises(IdempotencyConflict) as conflict:
        await start(2)
    with pytest.raises(EncodingError) as unstorable:
        await start(Shop())
    return [str(conflict.value), str(unstorable.value)]


@pytest.mark.parametrize("many", [False, True], ids=["enqueue", "enqueue_many"])
async def test_an_enqueue_is_not_advised_to_ignore(log, many: bool) -> None:
    job = task(deliver, "caller", key="order")
    start = (lambda value: log.enqueue_many(job, [(value,)])) if many else partial(log.enqueue, job)
    assert ["ignore=" in message for message in await refusals(start)] == [False, False]


@pytest.mark.parametrize(
    "options", [{"retry": "patient"}, {"on_dead": "refund"}, {"on_failure": "undo"}], ids=str
)
async def test_a_task_that_needs_a_worker_is_not_advised_to_ignore(log, providers, options: Any) -> None:
    with pytest.raises(ConfigurationError, match="ignore="):
        task(deliver, **{"retry": None} | options, key="order", ignore="client")
    job = task(deliver, **{"retry": None} | options, key="order")
    assert ["ignore=" in message for message in await refusals(job)] == [False, False]


@pytest.mark.parametrize("retry", [None, "caller", Retry()], ids=["default", "caller", "own"])
async def test_a_calls_advice_to_ignore_can_be_followed(log, providers, retry: Any) -> None:
    before = task(deliver, retry, key="order")
    for message in await refusals(before):
        assert '@durable_task(key=..., ignore=["client"])' in message
        kept = None if " without retry=" in message else retry
        await task(deliver, kept, key="order", ignore=["client"], aliases=before.spec.name)(Shop())
    assert providers.requests == {"paid": 1}


async def test_an_inner_call_is_advised_to_ignore_in_a_later_attempt_too(log, providers) -> None:
    inner = task(deliver, "caller", key="inner")

    async def outer() -> None:
        await inner(len(providers.interrupted))
        providers.interrupt()

    with pytest.raises(IdempotencyConflict, match=r'ignore=\["client"\]'):
        await task(outer, "caller", key="order")()


@pytest.mark.framework
def test_a_session_is_refused_and_an_object_that_has_one_is_not(tmp_path) -> None:
    from sqlalchemy import create_engine, orm

    def lend(value: object) -> None:
        lending(lambda card: None)(value)

    with EffectLog(tmp_path / "shop.db"), orm.Session(engine := create_engine("sqlite://")) as session:
        for refused in (session, orm.scoped_session(orm.sessionmaker(engine))):
            with pytest.raises(ConfigurationError, match="Keep the session in the caller"):
                lend(refused)
        for accepted in (engine, wrapt.ObjectProxy(1), {"db": session}):
            lend(accepted)


# --- Several callers ----------------------------------------------------------------------------------------


def through_another_task(pay: Any) -> Any:
    async def checkout(card: str) -> str:
        return await pay(card)

    return task(checkout, "caller", key="{card}")


@pytest.mark.parametrize("nested", [False, True])
async def test_a_caller_that_waited_for_a_decline_tries_its_own_card(log, providers, nested, monkeypatch):
    began, waits, charge = asyncio.Event(), threading.Event(), charging()
    claimable_in = run_here.claimable_in
    for module in (once, run_here):
        monkeypatch.setattr(module, "claimable_in", lambda *args: waits.set() or claimable_in(*args))

    @lending
    async def pay(card: str) -> str:
        began.set()
        await asyncio.to_thread(waits.wait, 30)
        return await charge(card)

    declines("A")
    first = asyncio.create_task(pay("A"))
    await began.wait()
    assert await (through_another_task(pay) if nested else pay)("B") == "B"
    with pytest.raises(Declined, match="A"):
        await first


@pytest.mark.parametrize("nested", [False, True])
async def test_racing_callers_each_get_their_own_decline_and_then_one_pays(log, providers, nested) -> None:
    pay = lending(charging())
    calls = through_another_task(pay) if nested else pay
    declines(*"ABCDEF")
    errors = await asyncio.gather(*map(calls, "ABCDEF"), return_exceptions=True)
    assert list(map(str, errors)) == list("ABCDEF")
    assert await asyncio.gather(*map(calls, "GHIJ")) == providers.applied * 4


@pytest.mark.filterwarnings("ignore:.*could not be stored")
async def test_only_the_call_that_has_lent_an_object_gets_it_back(log) -> None:
    @lending
    async def pay(card: Shop) -> Any:
        return card

    shops = [Shop() for _ in range(4)]
    results = await asyncio.gather(*map(pay, shops))
    assert [one is shop for one, shop in zip(results, shops, strict=True) if type(one) is Shop] == [True]


async def test_concurrency_limits_the_calls(log) -> None:
    running, seen = set(), []

    async def pay(order: int, card: str) -> None:
        running.add(order)
        await current_log().list_runs()
        seen.append(len(running))
        running.remove(order)

    pays = lending(pay, key="{order}", concurrency=1)
    await asyncio.gather(*(pays(order, "A") for order in range(3)))
    assert seen == [1, 1, 1]


# --- Who resumes the run ------------------------------------------------------------------------------------


async def test_no_worker_claims_the_run(log, providers) -> None:
    pay, later = lending(charging(in_doubt="hold")), task(lambda: None)
    times_out("A")
    with pytest.raises(RunHeld) as held:
        await pay("A")
    await log.resolve(held.value.run_id, "charge", NotApplied(), by="Ada")
    async with log.worker(tasks=[pay, later], concurrency=1):
        await (await log.enqueue(later)).result()
    (record,) = await log.list_runs(task=pay)
    assert (record.state, len(record.attempts)) == ("pending", 1)


async def test_a_calling_task_without_ignore_brings_the_next_card(log, providers) -> None:
    pay, cards = lending(charging()), iter("AB")

    async def bill() -> str:
        return await pay(next(cards))

    declines("A")
    with pytest.raises(Declined) as declined:
        await (bills := task(bill, "caller", key="bill"))()
    assert "another key" not in str(declined.value.__notes__)
    assert await bills() == "B"


@pytest.mark.parametrize(
    ("error", "end"), [(ConnectionRefusedError, ("succeeded", 2)), (Declined, ("failed", 1))]
)
async def test_a_workers_task_retries_its_call_after_an_outage_only(log, providers, error, end) -> None:
    pay = lending(charging())

    @task
    async def bill() -> str:
        return await pay("A")

    providers.errors["A"] = [error()]
    async with log.worker(tasks=[bill]):
        record = await reached(await log.enqueue(bill), "succeeded", "failed")
    assert (record.state, len(record.attempts)) == end


async def test_a_call_notices_an_expired_question(log, providers) -> None:
    pay = lending(charging(approval="Charge?", approval_within=1))
    with pytest.raises(EffectRejected, match="not approved in time"):
        async with asyncio.timeout(30):
            while True:
                try:
                    await pay("A")
                except RunHeld:
                    await asyncio.sleep(0.05)


@pytest.mark.parametrize("by_worker", [False, True])
async def test_a_calling_run_resumes_soon_after_a_decision(log, providers, by_worker, monkeypatch) -> None:
    monkeypatch.setattr(maintenance, "DEAL_INTERVAL", 0.05)
    ten_minutes = property(lambda _: 600.0, lambda *_: None)
    monkeypatch.setattr(once._ExecutingWait, "_backoff", ten_minutes, raising=False)
    checkout = through_another_task(lending(charging(in_doubt="hold")))
    times_out("A")
    with pytest.raises(RunHeld) as held:
        await checkout("A")
    await log.resolve(held.value.run_id, "charge", NotApplied(), by="Ada")
    if by_worker:
        async with log.worker(tasks=[checkout]):
            await reached(await log.find_run(checkout, "A"), "succeeded")
    assert await asyncio.wait_for(checkout("A"), 30) == "A"
    assert current.applied == ["A"]
