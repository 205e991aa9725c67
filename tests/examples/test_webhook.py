"""Danger: a provider's webhook that comes too early is thanked and forgotten, so the doubt stays for ever."""

import hashlib
import hmac
import json
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
import web_shop
import web_shop_story

from effectlog import EffectLog
from effectlog.testing.destinations import CountingDestination, Fault


@pytest.fixture
def provider() -> Iterator[CountingDestination]:
    with CountingDestination("blind") as running:
        yield running


@pytest.fixture
def shop(
    provider: CountingDestination, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[httpx.Client]:
    monkeypatch.setattr(web_shop, "log", EffectLog(str(tmp_path / "shop.db")))
    monkeypatch.setenv("PAYMENTS_URL", provider.url)
    monkeypatch.setenv("WEBHOOK_SECRET", "shared with the provider")
    with web_shop_story.serving(web_shop.app) as client:
        yield client


def event(reference: str) -> dict[str, str]:
    return {"id": "evt_1", "reference": reference, "order": "A-1", "payment": "effect-1"}


def reference(provider: CountingDestination) -> str:
    """What the provider was given with the payment, and brings back."""
    (payment,) = provider.wait_for_effects(1)
    return str(payment.body["reference"])


def order(shop: httpx.Client) -> str:
    return str(shop.post("/orders", json={"order": "A-1", "cents": 500}).json()["run"])


def test_too_early_is_told_to_come_back_and_then_decides(
    shop: httpx.Client, provider: CountingDestination
) -> None:
    provider.next_request(Fault(delay_after=60, lose=True))
    run = order(shop)
    told = event(reference(provider))
    assert web_shop_story.announce(shop, told) == 409
    provider.release()
    web_shop_story.wait_for(shop, run, "held")
    assert web_shop_story.announce(shop, told) == 204
    assert web_shop_story.wait_for(shop, run, "succeeded")["result"]["payment"] == "effect-1"
    assert (len(provider.requests()), len(provider.effects())) == (1, 1)


def test_what_is_known_already_is_thanked_for(shop: httpx.Client, provider: CountingDestination) -> None:
    run = order(shop)
    web_shop_story.wait_for(shop, run, "succeeded")
    assert web_shop_story.announce(shop, event(reference(provider))) == 204
    assert len(provider.effects()) == 1


def test_what_is_not_ours_decides_nothing(shop: httpx.Client, provider: CountingDestination) -> None:
    provider.lose_next_answer()
    run = order(shop)
    web_shop_story.wait_for(shop, run, "held")
    assert web_shop_story.announce(shop, event("some other shop's payment")) == 204
    assert web_shop_story.wait_for(shop, run, "held", "succeeded")["state"] == "held"


def test_what_the_provider_did_not_sign_decides_nothing(
    shop: httpx.Client, provider: CountingDestination
) -> None:
    """Whoever finds the address could have orders taken for paid."""
    provider.lose_next_answer()
    run = order(shop)
    web_shop_story.wait_for(shop, run, "held")
    told = event(reference(provider))
    forged = hmac.new(b"a guess", json.dumps(told).encode(), hashlib.sha256).hexdigest()
    for headers in ({}, {"Signature": ""}, {"Signature": forged}, {"Signature": b"\xe9"}):
        assert shop.post("/webhooks/payments", json=told, headers=headers).status_code == 401
    assert web_shop_story.wait_for(shop, run, "held", "succeeded")["state"] == "held"
