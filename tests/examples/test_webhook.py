"""The shop's endpoints charge an order once, and its webhook resolves only a signed event's doubt."""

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
    return {"id": "evt_1", "reference": reference, "payment": "effect-1"}


def reference(provider: CountingDestination) -> str:
    """What the provider was given with the payment, and brings back."""
    (payment,) = provider.wait_for_effects(1)
    return str(payment.body["reference"])


def order(shop: httpx.Client) -> None:
    assert shop.post("/orders/A-1?cents=500").status_code == 202


def state(shop: httpx.Client) -> str:
    return str(shop.get("/orders/A-1").json()["state"])


def test_an_unknown_order_gets_404_and_another_amount_409(shop: httpx.Client) -> None:
    assert shop.get("/orders/A-1").status_code == 404
    order(shop)
    assert shop.post("/orders/A-1?cents=5").status_code == 409


def test_an_early_event_gets_409_and_its_repeat_resolves_the_doubt(
    shop: httpx.Client, provider: CountingDestination
) -> None:
    provider.next_request(Fault(delay_after=60, lose=True))
    order(shop)
    paid = event(reference(provider))
    assert web_shop_story.announce(shop, paid) == 409
    provider.release()
    assert state(shop) == "held"
    assert web_shop_story.announce(shop, paid) == 204
    assert shop.get("/orders/A-1").json() == {"state": "succeeded", "payment": "effect-1"}
    assert (len(provider.requests()), len(provider.effects())) == (1, 1)


def test_an_event_for_a_recorded_payment_gets_204(shop: httpx.Client, provider: CountingDestination) -> None:
    order(shop)
    assert state(shop) == "succeeded"
    assert web_shop_story.announce(shop, event(reference(provider))) == 204
    assert len(provider.effects()) == 1


def test_an_unknown_reference_gets_204_and_resolves_nothing(
    shop: httpx.Client, provider: CountingDestination
) -> None:
    provider.lose_next_answer()
    order(shop)
    assert state(shop) == "held"
    for foreign in ("some other shop's payment", "5f2c81d4-93a7-5e06-b1d8-4c7a20e9f365"):
        assert web_shop_story.announce(shop, event(foreign)) == 204
    assert state(shop) == "held"


def test_a_bad_signature_gets_401_and_resolves_nothing(
    shop: httpx.Client, provider: CountingDestination
) -> None:
    provider.lose_next_answer()
    order(shop)
    assert state(shop) == "held"
    paid = event(reference(provider))
    forged = hmac.new(b"a guess", json.dumps(paid).encode(), hashlib.sha256).hexdigest()
    for headers in ({}, {"Signature": ""}, {"Signature": forged}, {"Signature": b"\xe9"}):
        assert shop.post("/webhooks/payments", json=paid, headers=headers).status_code == 401
    assert state(shop) == "held"
