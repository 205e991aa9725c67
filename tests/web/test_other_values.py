"""Danger: a client hears "failed" for a new card, although its first card may be charged."""

from functools import partial
from typing import Any

import httpx
import pytest
from fastapi import FastAPI
from support.cards import charging, lending, times_out
from support.own_log import log
from support.providers import providers, task

from effectlog import Applied, EffectLog, NotApplied, Retry, effect
from effectlog._core.runs.request_deadline import REQUEST_MARK
from effectlog.web import answer_errors

__all__ = ["log", "providers"]


def client_of(pay: Any) -> httpx.AsyncClient:
    app = FastAPI()
    answer_errors(app)

    @app.post("/{card}")
    async def view(card: str) -> str:
        return await pay(card)

    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop")


def called_by(outer: Any, inner: Any) -> Any:
    async def checkout(card: str) -> str:
        return await inner(card)

    return outer(checkout)


def by_once(function: Any) -> Any:
    checkout = task(function, "caller")
    return lambda card: checkout.once(card, card)


SHAPES = {
    "the task itself": lending,
    "an inner task": lambda charge: called_by(lending, lending(charge)),
    "a task without key= that calls it": lambda charge: called_by(by_once, lending(charge)),
    "an inner task for each card": lambda charge: called_by(lending, task(charge, "caller", key="{card}")),
}


@pytest.mark.parametrize("shape", SHAPES)
async def test_a_new_card_after_a_timeout_gets_202_until_a_person_has_decided(
    shape: str, log: EffectLog, providers: Any
) -> None:
    times_out("A")
    async with client_of(SHAPES[shape](charging(in_doubt="resend"))) as client:
        await client.post("/A")
        for card in "BC":
            answer = await client.post(f"/{card}")
            assert (answer.status_code, answer.headers["Retry-After"]) == (202, "30")
            assert (answer.json()["code"], providers.requests) == ("held", {"A": 1})
        (doubt,) = await log.list_doubts()
        assert answer.json()["in_doubt"] == ([] if "each card" in shape else [doubt.effect.name])
        await log.resolve(doubt.run_id, doubt.effect.key, NotApplied(new_operation=True), by="ann")
        assert (await client.post("/C")).json() == "C"
    assert providers.applied == ["C"]


async def test_a_client_that_repeats_after_a_202_pays_once_a_person_has_decided(
    log: EffectLog, providers: Any
) -> None:
    checkout = called_by(partial(task, retry=Retry(max_attempts=1)), lending(charging(in_doubt="resend")))
    times_out("A")
    async with client_of(lambda card: checkout.once(f"{REQUEST_MARK}{card}", card)) as client:
        assert [(await client.post(f"/{card}")).status_code for card in "ABB"] == [500, 202, 202]
        (doubt,) = await log.list_doubts()
        await log.resolve(doubt.run_id, doubt.effect.key, NotApplied(new_operation=True), by="ann")
        assert (await client.post("/B")).json() == "B"
    assert providers.requests == {"A": 1, "B": 1}


async def test_a_new_card_is_not_looked_up_in_place_of_the_first(log: EffectLog, providers: Any) -> None:
    looked_up = []

    def find(card: str) -> Any:
        looked_up.append(card)
        return Applied(card) if card == "A" else NotApplied()

    charge = charging(in_doubt=find)

    async def pay(card: str) -> str:
        try:
            return await charge(card)
        except TimeoutError:
            raise SystemExit from None  # The script ends before its look-up.

    times_out("A")
    pay = lending(pay)
    with pytest.raises(SystemExit):
        await pay("A")
    async with client_of(pay) as client:
        assert (await client.post("/B")).status_code == 202
    assert (looked_up, providers.requests) == ([], {"A": 1})


async def test_a_reused_effect_key_still_gets_500(log: EffectLog) -> None:
    @effect(key="charge")
    async def charge(cents: int) -> None: ...

    async def pay(card: str) -> None:
        await charge(1)
        await charge(2)

    async with client_of(lending(pay)) as client:
        assert (await client.post("/A")).status_code == 500
