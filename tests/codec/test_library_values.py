"""Danger: a library's value is replayed as something else, with the wrong account, or leaks a credential."""

from __future__ import annotations

import copy
import gzip
import importlib
import json
import subprocess
import sys
import threading
import types
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx
import markupsafe
import pydantic
import pytest
import requests
import stripe
from django.utils.functional import lazy
from django.utils.safestring import mark_safe

from effectlog import EffectLog, durable_task, effect
from effectlog._core.runs.records import jsonable
from effectlog.codec import JsonCodec, convert, fingerprint, for_first_caller, misfit
from effectlog.errors import DecodingError, EncodingError
from effectlog.ui import asgi

codec = JsonCodec()

INTENT = {
    "id": "pi_1",
    "object": "payment_intent",
    "description": "",
    "metadata": {"!": "x", "items": "2"},
    "amount_details": {"tip": {"amount": 1}},
    "customer": {"id": "cus_1", "object": "customer"},
}


class Handler(BaseHTTPRequestHandler):
    server: Any

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        self.server.seen.append((self.path, self.headers["Authorization"], self.headers["Stripe-Account"]))
        answer: Any = INTENT if self.path.startswith("/v1") else {"name": "é"}
        if "customer=" in self.path:
            more = "starting_after" not in self.path
            answer = {"object": "list", "url": "/v1/payment_intents", "has_more": more, "data": [INTENT]}
        body = gzip.compress(json.dumps(answer, ensure_ascii=False).encode())
        self.send_response(402 if self.path.startswith("/declined") else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Encoding", "gzip")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Set-Cookie", "session=secret")
        self.send_header("Request-Id", "req_é")
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as running:
        running.seen, running.url = [], f"http://127.0.0.1:{running.server_port}"
        monkeypatch.setattr(stripe, "api_base", running.url)
        monkeypatch.setattr(stripe, "api_key", "sk_secret_global")
        monkeypatch.setattr(stripe, "default_http_client", None)
        thread = threading.Thread(target=running.serve_forever, args=(0.01,))
        thread.start()
        yield running
        running.shutdown()
        thread.join()


def replayed(value: Any) -> Any:
    stored = codec.encode(value)
    assert b"secret" not in stored
    again = codec.decode(stored)
    assert type(again) is type(value)
    assert fingerprint(again) == fingerprint(value)
    assert codec.encode(again) == stored
    return again


def run(program: str, *args: object) -> str:
    done = subprocess.run(
        [sys.executable, "-c", program, *map(str, args)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


# --- Text ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("safe", [mark_safe("<b>"), markupsafe.Markup("<b>")])
def test_safe_text_stays_safe(safe: str) -> None:
    assert markupsafe.escape(replayed(safe)) == "<b>"
    assert fingerprint(safe) != fingerprint("<b>")


def test_lazy_text_is_stored_as_it_reads_and_fingerprinted_in_no_language() -> None:
    run("""
import django, pytest
from django.conf import settings
settings.configure(); django.setup()
from django.utils import safestring, translation
from effectlog.codec import JsonCodec, fingerprint
from effectlog.errors import EncodingError
codec, text = JsonCodec(), translation.gettext_lazy("Monday")
with translation.override("de"):
    assert codec.encode(text) == b'"Montag"'
    assert fingerprint(text) == fingerprint("Monday")
    assert translation.get_language() == "de"
    assert type(codec.decode(codec.encode(safestring.mark_safe(text)))) is safestring.SafeString
with pytest.raises(EncodingError, match="no text yet"):
    codec.encode(translation.ngettext_lazy("a day", "days", "n"))
""")


def test_a_lazy_value_that_is_no_text_is_refused() -> None:
    with pytest.raises(EncodingError, match="lazy"):
        codec.encode(lazy(list, list)())


def test_a_model_with_urls_comes_back() -> None:
    for kind, text in (
        (pydantic.HttpUrl, "https://é.example/a?b=1"),
        (pydantic.PostgresDsn, "postgres://a,b/c"),
    ):
        url = pydantic.TypeAdapter(kind).validate_python(text)
        assert replayed(url) == url == convert(text, kind)


# --- Stripe -------------------------------------------------------------------------------------------------


def test_a_stripe_object_comes_back_whole_and_uses_its_account(server: Any) -> None:
    intent = stripe.PaymentIntent.create(amount=1, stripe_account="acct_1")
    again = replayed(intent)
    assert for_first_caller([intent], [again])[0] is intent
    assert (again, jsonable(again)) == (intent, INTENT)
    assert type(again.customer) is stripe.Customer
    assert type(again.amount_details.tip) is type(intent.amount_details.tip)
    assert again.last_response.request_id == "req_é"
    stripe.api_key = "sk_rotated"
    again.capture()
    assert server.seen[-1] == ("/v1/payment_intents/pi_1/capture", "Bearer sk_rotated", "acct_1")
    assert fingerprint(intent) != fingerprint(stripe.PaymentIntent.create(amount=1))


@pytest.mark.parametrize("by_client", [False, True])
def test_an_object_made_with_another_key_never_uses_the_global_one(server: Any, by_client: bool) -> None:
    if by_client:
        client = stripe.StripeClient("sk_secret_tenant", base_addresses={"api": server.url})
        intent = getattr(client, "v1", client).payment_intents.create({"amount": 1})
    else:
        intent = stripe.PaymentIntent.retrieve("pi_1", api_key="sk_secret_tenant")
    again = replayed(intent)
    for request in (again.capture, again.refresh, again.customer.delete):
        with pytest.raises(stripe.AuthenticationError, match="Pass api_key="):
            request()
    assert len(server.seen) == 1
    assert copy.deepcopy(again).api_key is again.api_key
    replayed(intent).capture(api_key="sk_given")
    again.api_key = "sk_set"
    again.refresh()
    assert [key for _, key, _ in server.seen[1:]] == ["Bearer sk_given", "Bearer sk_set"]


def test_a_replayed_list_keeps_its_filter_for_the_next_page(server: Any) -> None:
    page = replayed(stripe.PaymentIntent.list(customer="cus_1"))
    assert [type(one) for one in page.auto_paging_iter()] == [stripe.PaymentIntent] * 2
    assert "customer=cus_1" in server.seen[1][0]


def test_plain_json_becomes_a_stripe_object() -> None:
    intent = convert(INTENT, stripe.PaymentIntent | None)
    assert (misfit(replayed(intent), stripe.PaymentIntent), intent.customer.id) == (None, "cus_1")
    page = convert({"object": "list", "data": [INTENT]}, stripe.ListObject[stripe.PaymentIntent])
    assert page.data[0].id == "pi_1"
    with pytest.raises(DecodingError, match="as Stripe shows it"):
        convert("pi_1", stripe.PaymentIntent)


def test_an_object_from_plain_json_has_no_account_until_a_call_names_one(server: Any) -> None:
    replayed(convert(INTENT, stripe.PaymentIntent)).capture()
    replayed(convert(INTENT, stripe.PaymentIntent)).capture(stripe_account="acct_1")
    assert [account for _, _, account in server.seen] == [None, "acct_1"]


def test_a_nested_class_that_a_later_release_dropped_is_still_read() -> None:
    stored = b'{"!":"custom","c":"stripe._charge:Charge.Dropped","v":[{"a":1},{}]}'
    assert codec.decode(stored).a == 1


# --- Responses ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["requests", "httpx", "httpx2"])
def test_a_response_comes_back_without_credentials(server: Any, name: str) -> None:
    library = importlib.import_module(name) if name != "httpx2" else pytest.importorskip(name)
    url = server.url.replace("//", "//user:secret@")
    response = library.post(f"{url}/paid?key=secret#secret", headers={"X-Key": "secret"}, json="secret")
    again = replayed(response)
    assert (again.json(), again.text, again.content) == ({"name": "é"}, response.text, response.content)
    assert (again.status_code, str(again.url), again.request.method) == (200, f"{server.url}/paid", "POST")
    assert again.headers["request-ID"] == "req_é"
    assert (list(again.iter_lines()), again.elapsed) == (list(response.iter_lines()), response.elapsed)
    again.raise_for_status()
    again.close()
    with pytest.raises(getattr(library, "HTTPStatusError", library.HTTPError), match="Payment Required"):
        replayed(library.get(f"{url}/declined")).raise_for_status()
    answered = convert({"status": 201, "body": {"id": 7}}, library.Response)
    answered.raise_for_status()
    assert replayed(answered).json() == {"id": 7}


def test_an_unread_stream_is_refused_and_left_alone(server: Any) -> None:
    with requests.get(server.url, stream=True) as response:
        with pytest.raises(EncodingError, match=r"`\.content`"):
            codec.encode(response)
        assert json.loads(gzip.decompress(response.raw.read())) == {"name": "é"}
    with httpx.stream("GET", server.url) as streamed:
        with pytest.raises(EncodingError, match=r"`\.read\(\)`"):
            codec.encode(streamed)
        streamed.read()
        assert replayed(streamed).json() == {"name": "é"}


def test_a_response_that_a_test_has_made_is_taken() -> None:
    assert replayed(httpx.Response(200, content=b"\xff")).content == b"\xff"
    assert replayed(requests.Response()).content == b""


@effect(key="mail")
def mail(html: str) -> httpx.Response:
    return httpx.Response(202, json={"queued": len(html)})


@durable_task
def greet(html: str) -> stripe.PaymentIntent:
    mail(html).json()
    return stripe.PaymentIntent.construct_from(INTENT, None)


async def test_the_page_shows_such_values_and_escapes_safe_text(tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "shop.db") as log:
        once = greet.with_options(idempotency_key="greeting")
        run_id = (await log.enqueue(once, mark_safe("<marquee>"))).id
        await log.run(once, mark_safe("<marquee>"))
        transport = httpx.ASGITransport(asgi(log, lambda *_: "ann"))
        async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
            page = (await client.get(f"/runs/{run_id}")).text
    assert all(text in page for text in ("pi_1", "queued", "&lt;marquee"))
    assert "<marquee>" not in page


# --- Other processes ----------------------------------------------------------------------------------------


def test_decoding_imports_no_library_and_a_display_needs_none(server: Any) -> None:
    values = [
        stripe.PaymentIntent.create(amount=1),
        stripe.checkout.Session.construct_from({"id": "cs_1"}, None),
        httpx.get(server.url),
        requests.get(server.url),
        mark_safe("a"),
        markupsafe.Markup("a"),
        pydantic.TypeAdapter(pydantic.HttpUrl).validate_python(server.url),
    ]
    program = """
import json, sys
from effectlog import DecodingError
from effectlog._core.runs.records import jsonable
from effectlog.codec import JsonCodec, decode_to_show
stored = sys.argv[1].encode()
shown = jsonable(decode_to_show(JsonCodec(), stored))
try:
    JsonCodec().decode(stored)
    sys.exit("decoded without the libraries")
except DecodingError as error:
    assert error.unknown_tag and "import its library at the top of a module" in str(error)
assert not {"stripe", "httpx", "requests", "django", "markupsafe", "pydantic"} & sys.modules.keys()
import stripe, httpx, requests, django, markupsafe, pydantic
print(json.dumps([shown, [type(value).__name__ for value in JsonCodec().decode(stored)]]))
"""
    shown, names = json.loads(run(program, codec.encode(values).decode()))
    assert (shown, names) == (jsonable(values), [type(value).__name__ for value in values])


def test_a_repeated_validation_error_of_rest_framework_is_answered_like_the_first() -> None:
    program = """
import django
from django.conf import settings
settings.configure()
django.setup()
from rest_framework import exceptions, serializers, views
from effectlog import EffectLog, Retry, durable_task

class Order(serializers.Serializer):
    cents = serializers.IntegerField()

@durable_task(key="{many}", retry=Retry(max_attempts=1))
def check(many):
    Order(data=[{}] if many else {}, many=many).is_valid(raise_exception=True)

with EffectLog(":memory:"):
    for many in (False, True):
        for call in (check.__wrapped__, check, check):
            try:
                call(many)
            except exceptions.ValidationError as error:
                print(views.exception_handler(error, {}).status_code, error.get_full_details())
"""
    lines = run(program).splitlines()
    assert lines == [lines[0]] * 3 + [lines[3]] * 3
    assert all(line.startswith("400") and "'code': 'required'" in line for line in lines)


SHOP = """
import sys, stripe
from effectlog import EffectLog, Retry, durable_task, effect
stripe.api_base, stripe.api_key = sys.argv[2], "sk_secret"

@effect(key="charge", in_doubt="hold")
def charge() -> stripe.PaymentIntent:
    stripe.PaymentIntent.create(amount=1)
    raise TimeoutError

@durable_task(retry=Retry(max_attempts=3, delay=0.01))
def pay() -> stripe.PaymentIntent:
    return charge()

with EffectLog(sys.argv[1]) as log:
    try:
        print(type(log.sync.run(pay.with_options(idempotency_key="A"))).__name__)
    except Exception as error:
        print(error.run_id)
"""


def test_a_command_resolves_and_shows_an_effect_that_returns_a_stripe_object(
    server: Any, tmp_path: Path
) -> None:
    store = tmp_path / "shop.db"
    command = "import runpy; runpy.run_module('effectlog', run_name='__main__')"
    run_id = run(SHOP, store, server.url)
    run(
        command, "resolve", run_id, "charge", "--applied", json.dumps(INTENT), "--by", "ann", "--store", store
    )
    assert run(SHOP, store, server.url) == "PaymentIntent"
    assert len(server.seen) == 1
    assert json.loads(run(command, "show", run_id, "--json", "--store", store))["result"] == INTENT
    assert '"id": "pi_1"' in run(command, "show", run_id, "--store", store)


def test_a_stored_name_doesnt_lead_out_of_stripe(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []
    other = types.ModuleType("other")
    other.__getattr__ = asked.append  # type: ignore[method-assign]
    monkeypatch.setattr(stripe, "other", other, raising=False)
    with pytest.raises(DecodingError):
        JsonCodec().decode(b'{"!":"custom","c":"stripe.other:Lazy","v":[{},{}]}')
    assert asked == []
