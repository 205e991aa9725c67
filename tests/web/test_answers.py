"""Danger: a repeat pays again, waits without end, gets a bare 500, or learns what is not its caller's."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import httpx
import pytest
from fastapi import FastAPI, Header
from pydantic import BaseModel
from support.allowed_warnings import allows
from support.failing_store import FailingStore
from support.on_each_store import reached, store
from support.polling import eventually
from support.proxy import Proxy

from effectlog import (
    Applied,
    ConfigurationError,
    EffectFailed,
    EffectLog,
    Retry,
    Run,
    StoreError,
    current_attempt,
    durable_task,
    effect,
    operation_id,
    sleep,
)
from effectlog._core.runs import request_deadline
from effectlog.web import IdempotencyKey, answer_errors

pytestmark = allows("no-key")

__all__ = ["store"]
on_sqlite = pytest.mark.parametrize("store", ["sqlite"], indirect=True)


class Order(BaseModel):
    card: str
    cents: int = 100


class Receipt(BaseModel):
    payment: str


class DeclinedError(Exception):
    class StolenError(Exception):
        pass


class ExpiredError(DeclinedError):
    pass


class BusyError(Exception):
    def __init__(self, retry_after: float) -> None:
        self.retry_after = retry_after


class Bank:
    def __init__(self) -> None:
        self.requests: Counter[str] = Counter()
        self.entered, self.go_on = asyncio.Event(), asyncio.Event()


bank = Bank()
FINAL = (DeclinedError, DeclinedError.StolenError, KeyError)


@effect(key="charge:{card}", final=FINAL, not_applied=(BusyError,), in_doubt="hold")
async def charge(card: str) -> str:
    bank.requests[card] += 1
    if card == "slow":
        bank.entered.set()
        await bank.go_on.wait()
    if card.startswith("busy") and bank.requests[card] == 1:
        raise BusyError(float(card.split()[1]))
    errors = {"expired": ExpiredError, "stolen": DeclinedError.StolenError, "bug": KeyError, "lost": OSError}
    if card in errors:
        raise errors[card](f"the card is {card}")
    return operation_id()


@effect(key="payout:{card}", approval="Pay to {card}?")
async def payout(card: str) -> str:
    return "paid"


@effect(key="stubborn", retry=Retry(delay=0.6))
async def stubborn() -> str:
    bank.requests["stubborn"] += 1
    if bank.requests["stubborn"] == 1:
        raise OSError
    return "second try"


@effect(key="free")
async def free_stock() -> None:
    bank.requests["freed"] += 1


@effect(key="reserve", undo=free_stock)
async def reserve() -> None:
    pass


@durable_task
async def shared(card: str) -> str:
    return await charge(card)


@durable_task(retry=Retry(delay=0), concurrency=2)
async def fulfil(order: Order) -> Receipt:
    match order.card.split():
        case ["shared", card]:
            return Receipt(payment=await shared.once("bob@example.com", card))
        case ["large"]:
            return Receipt(payment=await payout("DE02"))
        case ["stubborn"]:
            return Receipt(payment=await stubborn())
        case ["later"]:
            await sleep("later", 3600)
    payment = await charge(order.card)
    if order.card == "slow":
        await charge("after slow")
    return Receipt(payment=payment)


@durable_task(on_failure="undo")
async def book(order: Order) -> str:
    await reserve()
    return await charge(order.card)


@durable_task
def blocking(order: Order, key: str) -> str:
    bank.entered_thread()
    return current_attempt().run_id


def customer(who: Annotated[str, Header()]) -> str:
    return who


Key = Annotated[str, IdempotencyKey(scope=customer)]
app = FastAPI()
answer_errors(app, final={DeclinedError: 402, DeclinedError.StolenError: 451})


@app.post("/payments")
async def pay(order: Order, key: Annotated[str, IdempotencyKey(scope=customer)]) -> Receipt:
    return await fulfil.once(key, order)


@app.post("/trips")
async def pay_trip(order: Order, key: Key) -> str:
    return await book.once(key, order)


@app.post("/def")
def pay_in_thread(order: Order, key: Key) -> str:
    return blocking.once(f"derived:{key}", order, key)


@app.post("/def-async")
def pay_by_portal(order: Order, key: Key) -> Receipt:
    return app.state.log.sync.run(fulfil.with_options(idempotency_key=key), order)


@pytest.fixture(autouse=True)
def _new_bank() -> None:
    bank.__init__()


@pytest.fixture
async def log(store: str) -> AsyncIterator[EffectLog]:
    """A waiting call parks its run after 50 ms instead of a second."""
    app.state.log = opened = EffectLog(store)
    opened._runtime = replace(opened._runtime, patience=0.05)
    async with opened:
        yield opened
    del app.state.log


async def post(card: str, *, key: str = "k", who: str = "ann", to: str = "/payments", **more: Any) -> Any:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
        return await client.post(
            to, json={"card": card, **more}, headers={"Idempotency-Key": key, "who": who}
        )


def problem(answer: httpx.Response, status: int, code: str, retry_after: str | None = None) -> dict[str, Any]:
    body = answer.json()
    assert (answer.status_code, body.get("status"), body.get("code")) == (status, status, code), body
    assert answer.headers["Content-Type"] == "application/problem+json"
    assert answer.headers.get("Retry-After") == retry_after
    for inside in ("effectlog", "Traceback", "runs.db", "postgres", "127.0.0.1", "charge:", "bob@", "DE02"):
        assert inside not in answer.text
    return body


async def the_run(log: EffectLog, task: Any = fulfil) -> Run[Any]:
    (record,) = await log.list_runs(task=task.spec.name)
    return await log.get_run(record.id)


async def test_a_repeat_gets_the_first_receipt_and_another_customer_does_not(log: EffectLog) -> None:
    first = (await post("visa")).raise_for_status().json()
    assert (await post("visa", cents=100)).json() == first
    problem(await post("visa", cents=200), 422, "key_reused")
    assert bank.requests == {"visa": 1}
    assert (await post("visa", who="bob")).raise_for_status().json() != first


@on_sqlite
async def test_a_secret_scope_is_not_in_the_store(log: EffectLog, tmp_path: Path) -> None:
    await post("visa", key="the-clients-key", who="sk_live_secret")
    await log.backup(tmp_path / "copy.db")
    stored = (tmp_path / "copy.db").read_bytes()
    assert b"the-clients-key" in stored
    assert b"sk_live" not in stored


async def test_a_repeat_does_not_wait_for_a_live_attempt(log: EffectLog, monkeypatch) -> None:
    monkeypatch.setattr(request_deadline, "LONGEST_WAIT", 3600)
    first = asyncio.create_task(post("slow"))
    await bank.entered.wait()
    for answer in await asyncio.gather(*(post("slow") for _ in range(5))):
        problem(answer, 409, "under_way", "1")
    problem(await post("other"), 422, "key_reused")
    bank.go_on.set()
    assert (await first).raise_for_status().json() == (await post("slow")).json()
    assert bank.requests == {"slow": 1, "after slow": 1}


@on_sqlite
async def test_a_request_waits_for_its_own_slow_effect(log: EffectLog, monkeypatch) -> None:
    monkeypatch.setattr(request_deadline, "LONGEST_WAIT", 0.01)
    first = asyncio.create_task(post("slow"))
    await bank.entered.wait()
    assert not (await asyncio.wait({first}, timeout=0.1))[0]
    bank.go_on.set()
    assert (await first).status_code == 200


@on_sqlite
async def test_a_short_backoff_is_waited_for_and_a_long_one_is_not(log: EffectLog) -> None:
    assert (await post("busy 0.1")).status_code == 200
    for _ in range(2):
        answer = await post("busy 30", key="long")
        assert 25 <= int(answer.headers["Retry-After"]) <= 33
        problem(answer, 409, "under_way", answer.headers["Retry-After"])
    problem(await post("later", key="sleeps"), 409, "under_way", "60")
    assert bank.requests == {"busy 0.1": 2, "busy 30": 1}


@on_sqlite
@pytest.mark.paced
async def test_an_effects_own_backoff_goes_on_after_the_409(log: EffectLog, monkeypatch) -> None:
    monkeypatch.setattr(request_deadline, "LONGEST_WAIT", 0.05)
    problem(await post("stubborn"), 409, "under_way", "1")
    assert len((await reached(await the_run(log), "succeeded")).attempts) == 1
    assert (await post("stubborn")).json() == {"payment": "second try"}


@on_sqlite
async def test_a_request_behind_a_concurrency_limit_gives_up(log: EffectLog, monkeypatch) -> None:
    monkeypatch.setattr(request_deadline, "LONGEST_WAIT", 0.1)
    others = asyncio.gather(post("slow", key="a"), post("slow", key="b"))
    await eventually(lambda: bank.requests["slow"] >= 2)
    problem(await post("visa"), 409, "under_way", "1")
    monkeypatch.setattr(request_deadline, "LONGEST_WAIT", 3600)
    problem(await post("visa"), 409, "under_way", "1")
    waits = asyncio.create_task(post("visa", key="new"))
    assert not (await asyncio.wait({waits}, timeout=0.1))[0]
    bank.go_on.set()
    await others
    assert ((await waits).status_code, (await post("visa")).status_code) == (200, 200)


@pytest.mark.parametrize("card", ["lost", "shared lost"])
async def test_a_doubt_is_a_202_until_it_is_resolved(log: EffectLog, card: str) -> None:
    held = problem(await post(card), 202, "held", "30")
    assert (held["in_doubt"], held["to_approve"]) == (["charge"], [])
    assert (await post(card)).json() == held
    (doubt,) = await log.list_doubts()
    assert doubt.run_id not in str(held)
    await log.resolve(doubt.run_id, doubt.effect.key, Applied("ch_1"), by="ann")
    assert (await post(card)).json() == {"payment": "ch_1"}
    assert bank.requests == {"lost": 1}


@on_sqlite
async def test_an_approval_is_a_202_and_a_rejection_a_403_without_its_reason(log: EffectLog) -> None:
    held = problem(await post("large"), 202, "held", "30")
    assert (held["in_doubt"], held["to_approve"]) == ([], ["payout"])
    await log.reject((await the_run(log)).id, "payout:DE02", by="bob@example.com", reason="fraud")
    assert "fraud" not in str(problem(await post("large"), 403, "refused"))


@on_sqlite
@pytest.mark.parametrize(
    ("card", "status", "code", "detail"),
    [
        ("expired", 402, "refused", "the card is expired"),
        ("stolen", 451, "refused", "the card is stolen"),
        ("shared expired", 402, "refused", "The operation was refused."),
        ("bug", 500, "failed", "The operation has failed. It may have taken effect in part."),
    ],
)
async def test_a_failure_is_the_same_in_each_repeat(
    log, card: str, status: int, code: str, detail: str
) -> None:
    first = await post(card)
    assert problem(first, status, code)["detail"] == detail
    assert (await post(card)).content == first.content
    assert bank.requests.total() == 1


@on_sqlite
async def test_a_failure_is_answered_after_its_undo_whoever_executes_that(log, monkeypatch) -> None:
    monkeypatch.setattr(request_deadline, "LONGEST_WAIT", 3600)
    problem(await post("expired", to="/trips"), 402, "refused")
    async with log.worker(tasks=[book]):
        problem(await post("expired", to="/trips", key="again"), 402, "refused")
        assert bank.requests == {"expired": 2, "freed": 2}


@on_sqlite
async def test_a_repeat_after_a_purge_is_a_410(log: EffectLog) -> None:
    await post("expired")
    assert await log.purge(0, keep_keys=3600) == 1
    problem(await post("expired"), 410, "purged")
    assert bank.requests.total() == 1


@on_sqlite
async def test_a_cancelled_run_is_a_410_until_it_is_retried(log: EffectLog) -> None:
    await post("busy 30")
    run = await the_run(log)
    await run.cancel()
    problem(await post("busy 30"), 410, "cancelled")
    await run.retry()
    assert (await post("busy 30")).status_code == 200


@on_sqlite
async def test_a_cancelled_endpoint_records_its_effect_and_the_repeat_does_the_rest(log: EffectLog) -> None:
    first = asyncio.create_task(post("slow"))
    await bank.entered.wait()
    first.cancel()
    await asyncio.wait({first})
    problem(await post("slow"), 409, "under_way", "1")
    bank.go_on.set()
    await reached(await the_run(log), "pending")
    assert (await post("slow")).status_code == 200
    assert bank.requests == {"slow": 1, "after slow": 1}


@on_sqlite
async def test_def_endpoints_answer_alike(log: EffectLog) -> None:
    loop = asyncio.get_running_loop()

    def enter() -> None:
        loop.call_soon_threadsafe(bank.entered.set)
        asyncio.run_coroutine_threadsafe(bank.go_on.wait(), loop).result()

    bank.entered_thread = enter
    first = asyncio.create_task(post("visa", to="/def"))
    await bank.entered.wait()
    problem(await post("visa", to="/def"), 409, "under_way", "1")
    bank.go_on.set()
    assert (await first).raise_for_status().json() == (await post("visa", to="/def")).json()
    problem(await post("other", to="/def"), 422, "key_reused")
    problem(await post("expired", to="/def-async"), 402, "refused")
    await asyncio.to_thread(log.sync.close)


async def test_a_store_that_takes_no_writes_is_a_503(tmp_path: Path) -> None:
    full = FailingStore(str(tmp_path / "runs.db"))
    async with EffectLog(full):
        full.fail = lambda _: StoreError(f"{full.name} is full")
        problem(await post("visa"), 503, "unavailable", "5")
        full.fail = lambda _: None
        assert ((await post("visa")).status_code, bank.requests) == (200, {"visa": 1})


@pytest.mark.slow
async def test_a_store_that_is_away_is_a_503_and_nothing_is_sent(postgres_database: str, caplog) -> None:
    proxy = Proxy(postgres_database)
    async with proxy.running() as url:
        log = await EffectLog(url).open()
        await post("visa", key="before")
    try:
        problem(await post("visa"), 503, "unavailable", "5")
        assert bank.requests == {"visa": 1}
        assert "answered with 503" in caplog.text
        async with proxy.running(httpx.URL(url).port):
            answer = await eventually(
                lambda: post("visa"),
                lambda answer: "Retry-After" not in answer.headers,
                timeout=30,
                interval=0.05,
            )
            assert (answer.status_code, bank.requests) == (200, {"visa": 2})
            await log.close()
    finally:
        await log.close()


@pytest.mark.parametrize(
    "final", [{DeclinedError: 200}, {DeclinedError: "402"}, {402: DeclinedError}, {EffectFailed: 402}]
)
def test_a_mapping_that_could_not_work_is_refused(final: Any) -> None:
    with pytest.raises(ConfigurationError, match="a status from 400 to 599"):
        answer_errors(FastAPI(), final=final)


@on_sqlite
async def test_handlers_that_would_come_too_late_are_refused(log: EffectLog) -> None:
    await post("visa")
    with pytest.raises(ConfigurationError, match="before the application"):
        answer_errors(app)
