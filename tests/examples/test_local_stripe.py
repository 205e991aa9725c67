"""Danger: the stand-in accepts what Stripe refuses, so a guide that charges no card passes its tests."""

from __future__ import annotations

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import httpx
import pytest
import stripe
from support import strict_stripe
from support.peers import in_thread
from support.polling import eventually_sync

network = strict_stripe.network
CARD, SAVED = {"payment_method": "pm_card_visa"}, {"payment_method": "pm_ann", "customer": "cus_ann"}
NOW = {"confirm": True, "off_session": True}
NEVER = {"automatic_payment_methods": {"enabled": True, "allow_redirects": "never"}}
ALLOWED, TYPES = {"allowed_payment_method_types": ["card"]}, {"payment_method_types": ["card"]}
OLD = {"stripe_version": "2025-09-30.clover"}
STRICT = {"confirm": True, "error_on_requires_action": True}
BACK = {"return_url": "http://127.0.0.1/back"}
RULES = {
    "a saved card needs its customer": (NOW | {"payment_method": "pm_ann"}, NOW | SAVED),
    "and no other": (NOW | SAVED | {"customer": "cus_bob"}, NOW | SAVED),
    "off_session needs a confirmation": (CARD | {"off_session": True}, CARD | NOW),
    "return_url needs a confirmation": (CARD | BACK, CARD | BACK | {"confirm": True}),
    "redirects need a way back": (CARD | {"confirm": True}, CARD | NEVER | {"confirm": True}),
    "automatic methods exclude error_on_requires_action": (CARD | NEVER | STRICT, CARD | ALLOWED | STRICT),
    "payment_method_types is gone": (CARD | NOW | TYPES, CARD | NOW | TYPES | OLD),
    "its successor is new": (CARD | NOW | ALLOWED | OLD, CARD | NOW | ALLOWED),
    "and excludes automatic methods": (CARD | NOW | ALLOWED | NEVER, CARD | NOW | NEVER),
    "a confirmation needs a card": (NOW, NOW | CARD),
    "an unknown card": (NOW | {"payment_method": "pm_none"}, NOW | CARD),
    "an unknown customer": (NOW | CARD | {"customer": "cus_none"}, NOW | CARD | {"customer": "cus_ann"}),
    "an unknown parameter": (NOW | CARD | {"order": "A-1"}, NOW | CARD | {"metadata": {"order": "A-1"}}),
    "a type that isn't allowed": (
        NOW | SAVED | ALLOWED | {"payment_method": "pm_sepa_debit"},
        NOW | SAVED | ALLOWED,
    ),
    "an unknown currency": (NOW | CARD | {"currency": "euro"}, NOW | CARD),
    "an amount in euros": (NOW | CARD | {"amount": 19.99}, NOW | CARD),
    "too large an amount": (NOW | CARD | {"amount": 10**8}, NOW | CARD | {"amount": 10**8 - 1}),
    "too small an amount": (NOW | CARD | {"amount": 49}, NOW | CARD | {"amount": 50}),
}
"""For each rule, a request that breaks it, and a similar one that is charged."""


def create(**parameters: object) -> stripe.PaymentIntent:
    return stripe.PaymentIntent.create(**{"amount": 1999, "currency": "eur", **parameters})


@pytest.mark.parametrize("rule", RULES)
def test_an_invalid_intent_is_refused_and_leaves_its_key_free(network, rule: str) -> None:
    wrong, right = RULES[rule]
    with pytest.raises(stripe.InvalidRequestError) as refused:
        create(**wrong, idempotency_key="k")
    assert (refused.value.http_status, network.provider.objects) == (400, {})
    assert create(**right, idempotency_key="k").status == "succeeded"
    assert network.provider.charged == ["pi_1"]


@pytest.mark.parametrize(
    "wrong",
    [
        CARD,
        {"payment_method": "pm_bob", "off_session": True},
        {"off_session": True},
        CARD | BACK | {"error_on_requires_action": True},
    ],
)
def test_a_later_confirmation_follows_the_same_rules(network, wrong: dict) -> None:
    payment = create(customer="cus_ann").id
    with pytest.raises(stripe.InvalidRequestError):
        stripe.PaymentIntent.confirm(payment, **wrong)
    assert (
        stripe.PaymentIntent.confirm(payment, payment_method="pm_ann", off_session=True).status == "succeeded"
    )
    assert network.provider.charged == [payment]


def test_an_intent_is_paid_once_and_refunded_once(network) -> None:
    unpaid, paid = create().id, create(**CARD, **NOW).id
    stripe.Refund.create(payment_intent=paid)
    for request, code in [
        (
            lambda: stripe.PaymentIntent.confirm(paid, **CARD, off_session=True),
            "payment_intent_unexpected_state",
        ),
        (lambda: stripe.Refund.create(payment_intent=paid), "charge_already_refunded"),
        (lambda: stripe.Refund.create(payment_intent=unpaid), None),
        (lambda: stripe.Refund.create(payment_intent="pi_none"), "resource_missing"),
    ]:
        with pytest.raises(stripe.InvalidRequestError) as refused:
            request()
        assert (refused.value.http_status, refused.value.code) == (400, code)
    assert network.provider.charged == network.provider.refunded == [paid]


def test_3d_secure_is_an_unpaid_intent_or_for_an_absent_customer_a_decline(network) -> None:
    card = {"payment_method": "pm_card_authenticationRequired", "confirm": True}
    assert create(**card, **BACK).status == "requires_action"
    with pytest.raises(stripe.CardError) as declined:
        create(**card, off_session=True)
    assert (declined.value.code, network.provider.charged) == ("authentication_required", [])
    assert stripe.PaymentIntent.retrieve("pi_2").status == "requires_payment_method"


@pytest.mark.parametrize("status", [200, 400, 402, 500])
def test_a_key_repeats_its_first_answer_and_refuses_other_parameters(network, status: int) -> None:
    def post(**changes: str) -> httpx.Response:
        form = {
            "amount": "500",
            "currency": "eur",
            "confirm": "true",
            "off_session": "true",
            **CARD,
            **changes,
        }
        headers = {"Authorization": "Bearer sk_test_local", "Idempotency-Key": "k"}
        return httpx.post(f"{network.url}/v1/payment_intents", data=form, headers=headers)

    if status != 200:
        strict_stripe.store_an_error(network.provider, "charge", status)
    first, second, other = post(), post(), post(amount="600")
    assert [(one.status_code, one.json()) for one in (first, second)] == [(status, first.json())] * 2
    assert [one.headers.get("Idempotent-Replayed") for one in (first, second, other)] == [None, "true", None]
    assert (other.status_code, other.json()["error"]["type"]) == (400, "idempotency_error")
    assert network.provider.charged == ["pi_1"] * (status == 200)


def test_a_request_without_an_api_key_or_a_price_is_refused(network) -> None:
    assert httpx.post(f"{network.url}/v1/refunds").status_code == 401
    with pytest.raises(stripe.AuthenticationError):
        create(api_key="pk_test_local")
    with pytest.raises(stripe.InvalidRequestError, match="line_items"):
        stripe.checkout.Session.create(mode="payment", success_url="http://127.0.0.1/back")


def test_events_come_signed_twice_backwards_and_again_after_a_refusal(network) -> None:
    provider, taken, statuses = network.provider, [], [500]

    class Endpoint(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            event = stripe.Webhook.construct_event(body, self.headers["Stripe-Signature"], "whsec_test")
            self.send_response_only(status := statuses.pop() if statuses else 200)
            self.end_headers()
            taken.append((event.id, status))

    create(**CARD, **NOW)
    create(**CARD, **NOW)
    with in_thread(HTTPServer(("127.0.0.1", 0), Endpoint)) as endpoint:
        address = f"http://127.0.0.1:{endpoint.server_port}/hook", "whsec_test"
        threading.Thread(target=provider.deliver_events, args=address).start()  # It ends with the stand-in.
        eventually_sync(lambda: len(taken) == 5)
    assert taken == [("evt_2", 500), ("evt_2", 200), ("evt_1", 200), ("evt_1", 200), ("evt_2", 200)]
