"""Danger: ``http_status`` misses a client's 429, or takes it for proof after an applied request."""

from __future__ import annotations

import asyncio
import json
import urllib.error
import urllib.request
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import aiohttp
import botocore.session
import httpx
import httpx2
import pytest
import resend
import sendgrid
import slack_sdk
import stripe
import twilio.rest
from botocore.config import Config
from support import http_clients, peers
from support.executing import executed
from support.http_clients import Call, session_for, stay_local
from support.own_log import log
from support.providers import Providers, providers, send, task
from twilio.http.http_client import TwilioHttpClient

from effectlog import EffectLog, effect
from effectlog.clients.failures import NOT_SENT, http_status

__all__ = ["log", "providers"]
pytestmark = pytest.mark.slow

_FIELDS = {"message": "slow down", "detail": "slow down", "type": "invalid_api_usage", "errors": []}
_SAID = {"status": 429, "statusCode": 429, "ok": False, "error": _FIELDS | {"code": 429}}
TOO_MANY, LOST, MOVED = (429, json.dumps(_FIELDS | _SAID)), None, (303, "{}")
SENT = 200, json.dumps({"ok": True, "id": "1", "choices": [], "content": [], "payments": {"id": "1"}})


@pytest.fixture(autouse=True)
def _local(monkeypatch: pytest.MonkeyPatch) -> None:
    stay_local(monkeypatch)


# Each function makes one request with the HTTP method `verb`. ``call.tries`` sets the client's own retries.


def by_requests(call: Call, verb: str) -> None:
    with session_for(call) as session:
        session.request(verb, call.url).raise_for_status()


def by_httpx(call: Call, verb: str, library: Any = httpx) -> None:
    with library.Client(follow_redirects=True, verify=call.tls) as client:
        client.request(verb, call.url).raise_for_status()


def by_aiohttp(call: Call, verb: str) -> None:
    async def request() -> None:
        async with aiohttp.request(verb, call.url) as response:
            response.raise_for_status()

    asyncio.run(request())


def by_urllib(call: Call, verb: str) -> None:
    try:
        http_clients.opener_for(call).open(urllib.request.Request(call.url, method=verb)).close()
    except urllib.error.HTTPError as answered:
        answered.close()
        raise


def by_botocore(call: Call, verb: str) -> None:
    if verb == "POST":
        http_clients.by_botocore(call)
        return
    options = {"endpoint_url": call.url, "config": Config(retries={"total_max_attempts": 1})}
    options |= {"aws_access_key_id": "id", "aws_secret_access_key": "secret"}
    with closing(botocore.session.get_session().create_client("sesv2", "eu-west-1", **options)) as client:
        client.get_account()


def by_stripe(call: Call, verb: str) -> None:
    with closing(stripe.RequestsClient()) as sender:
        sender._sleep_time_seconds = lambda *_: 0
        options = {"base_addresses": {"api": call.url}, "max_network_retries": call.tries - 1}
        stripe.StripeClient("sk_test_x", http_client=sender, **options).raw_request(verb, "/v1/refunds")


def by_twilio(call: Call, verb: str) -> None:
    sender = TwilioHttpClient()
    client = twilio.rest.Client("AC1", "token", http_client=sender, environment={"none": ""})
    client.api.base_url = call.url
    with session_for(call) as sender.session:
        client.messages("SM1").fetch() if verb == "GET" else client.messages.create(to="+15005550006")


def by_sendgrid(call: Call, verb: str) -> None:
    client = sendgrid.SendGridAPIClient("key", host=call.url)
    try:
        client.client.messages.get() if verb == "GET" else client.send({"subject": "x"})
    except Exception as error:
        error.__context__.close()  # SendGrid leaves it open.
        raise


def by_resend(call: Call, verb: str) -> None:
    with patch.multiple(resend, api_key="key", api_url=call.url):
        resend.Emails.get("1") if verb == "GET" else resend.Emails.send({"subject": "hello"})


def by_slack(call: Call, verb: str) -> None:
    handlers = [slack_sdk.http_retry.ConnectionErrorRetryHandler(call.tries - 1)]
    with patch.object(handlers[0].interval_calculator, "calculate_sleep_duration", return_value=0):
        slack_sdk.WebClient("token", base_url=call.url, retry_handlers=handlers).api_call(
            "chat", http_verb=verb
        )


def by_mailgun(call: Call, verb: str) -> None:
    policy = import_module("mailgun.config").RetryPolicy(max_retries=call.tries - 1)
    make = import_module("mailgun.client").Client
    with (
        patch.object(type(policy), "calculate_delay", return_value=0),
        make(auth=("api", "key"), api_url=call.url, retry_policy=policy) as client,
    ):
        send = partial(client.messages.create, data={"text": "hello"})
        (client.events.get if verb == "GET" else send)(domain="shop.example").raise_for_status()


def by_stainless(call: Call, verb: str, sdk: str) -> None:
    make = getattr(import_module(sdk.lower()), sdk)
    with (
        make(api_key="key", base_url=call.url, max_retries=call.tries - 1) as client,
        patch.object(make, "_calculate_retry_timeout", return_value=0),
    ):
        getattr(client, verb.lower())("/messages", cast_to=object)


def by_mollie(call: Call, verb: str) -> None:
    client = import_module("mollie.api.client").Client(call.url)
    client.set_api_key("test_key")
    with session_for(call) as client._client:
        client.payments.get("tr_1") if verb == "GET" else client.payments.create({"description": "A-42"})


def by_adyen(call: Call, verb: str) -> None:
    checkout = import_module("Adyen").Adyen(xapikey="key").checkout
    checkout.payments_api.baseUrl = call.url
    api = checkout.payments_api
    api.get_result_of_payment_session("1") if verb == "GET" else api.payments({"amount": 1})


def by_gocardless(call: Call, verb: str) -> None:
    payments = import_module("gocardless_pro").Client("token", base_url=call.url).payments
    payments.max_network_retries, payments.retry_delay_in_seconds = call.tries, 0
    payments.get("PM1") if verb == "GET" else payments.create({"amount": 1})


def by_checkout(call: Call, verb: str) -> None:
    authorization = SimpleNamespace(get_authorization_header=lambda: "Bearer x")
    with session_for(call) as session:
        client = import_module("checkout_sdk.api_client").ApiClient(
            SimpleNamespace(http_client=session), call.url
        )
        client.invoke(verb, "/payments", authorization)


def by_braintree(call: Call, verb: str) -> None:
    braintree = import_module("braintree")
    local = braintree.Environment("local", "127.0.0.1", call.url.rpartition(":")[2], call.url, False, None)
    gateway = braintree.BraintreeGateway(braintree.Configuration(local, "shop", "public", "private"))
    gateway.transaction.find("1") if verb == "GET" else gateway.transaction.sale({"amount": "1"})


@dataclass(frozen=True)
class Client:
    send: Callable[[Call, str], None]
    hides: str = ""
    """What its error doesn't show, of "read", "redirect" and "retry"."""
    lacks: str = ""
    """What it never does, of "redirect" and "retry"."""


CLIENTS = {
    "requests": Client(by_requests),
    "httpx": Client(by_httpx, lacks="retry"),
    "httpx2": Client(partial(by_httpx, library=httpx2), lacks="retry"),
    "aiohttp": Client(by_aiohttp, lacks="retry"),
    "urllib": Client(by_urllib, lacks="retry"),
    "openai": Client(partial(by_stainless, sdk="OpenAI")),
    "anthropic": Client(partial(by_stainless, sdk="Anthropic")),
    "telnyx": Client(partial(by_stainless, sdk="Telnyx")),
    "checkout": Client(by_checkout),
    "sendgrid": Client(by_sendgrid, lacks="retry"),
    "botocore": Client(by_botocore, hides="read", lacks="redirect"),
    "twilio": Client(by_twilio, hides="retry", lacks="redirect"),
    "mailgun": Client(by_mailgun, hides="retry", lacks="redirect"),
    "adyen": Client(by_adyen, hides="redirect", lacks="retry"),
    "gocardless": Client(by_gocardless, hides="redirect retry"),
    "resend": Client(by_resend, hides="read redirect", lacks="retry"),
    "slack": Client(by_slack, hides="read redirect retry"),
    "stripe": Client(by_stripe, hides="read redirect"),
    "mollie": Client(by_mollie, hides="read redirect retry"),
}
"""urllib3 and httplib2 raise no error for a status, and Braintree's error has none."""
BEFORE_429 = {"read": [], "redirect": [MOVED], "retry": [LOST]}
each_client = pytest.mark.parametrize("name", CLIENTS)


def sender(send: Callable[[], None], **options: Any) -> Any:
    declared = {"in_doubt": "hold", "not_applied": (NOT_SENT, http_status(429))} | options
    return effect(key="send", name="send", **declared)(lambda: send())  # noqa: PLW0108 - it may be a partial


@each_client
async def test_a_declared_429_is_sent_again_under_hold(log: EffectLog, name: str) -> None:
    with peers.scripted(TOO_MANY, TOO_MANY, SENT) as (url, received):
        record = await executed(log, task(sender(partial(CLIENTS[name].send, Call(url), "POST"))))
    assert (record.state, len(received)) == ("succeeded", 3)


@pytest.mark.parametrize(
    ("name", "earlier"),
    [(name, one) for name in CLIENTS for one in BEFORE_429 if one not in CLIENTS[name].lacks],
)
async def test_a_429_that_may_follow_a_write_holds_the_run_unless_the_client_hides_that(
    log: EffectLog, name: str, earlier: str
) -> None:
    client, answers = CLIENTS[name], [*BEFORE_429[earlier], TOO_MANY]
    with peers.scripted(*answers, SENT) as (url, received):
        call = Call(url, tries=2 if earlier == "retry" else 1)
        record = await executed(
            log, task(sender(partial(client.send, call, "GET" if earlier == "read" else "POST")))
        )
    if earlier in client.hides:
        assert (record.state, len(received)) == ("succeeded", len(answers) + 1)
    else:
        assert (record.state, len(received)) == ("held", len(answers))
        assert name == "stripe" or "http_status is no proof here" in record.effects[0].error.message


@each_client
@pytest.mark.parametrize("declared", ["not_applied", "final"])
async def test_a_replayed_error_matches_as_the_first_did(
    log: EffectLog, providers: Providers, name: str, declared: str
) -> None:
    matches = []

    def fails_over() -> None:
        try:
            first()
        except Exception as error:
            matches.append([isinstance(error, http_status(status)) for status in (429, 503)])
            send("fallback")
        providers.interrupt()

    with peers.scripted(TOO_MANY) as (url, received):
        options = {"not_applied": (), declared: http_status(429)}
        first = sender(partial(CLIENTS[name].send, Call(url), "POST"), **options)
        await log.run(task(fails_over))
    assert (matches, len(received), providers.applied) == ([[True, False]] * 2, 1, ["fallback"])


@pytest.mark.filterwarnings("ignore:Use .rotection:DeprecationWarning")
async def test_braintrees_429_needs_its_class_because_the_error_has_no_status(log: EffectLog) -> None:
    too_many = import_module("braintree.exceptions").TooManyRequestsError
    with peers.scripted(*[TOO_MANY] * 4) as (url, received):
        send_it = partial(by_braintree, Call(url), "POST")
        assert ((await executed(log, task(sender(send_it)))).state, len(received)) == ("held", 1)
        record = await executed(log, task(sender(send_it, not_applied=too_many)))
    assert (record.state, record.effects[0].in_doubt, len(received)) == ("failed", False, 4)
