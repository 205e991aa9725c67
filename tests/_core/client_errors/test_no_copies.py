"""Danger: an effect without a key or a policy is sent again after an error that may have left it applied."""

from __future__ import annotations

import asyncio
import inspect
import os
import subprocess
import sys
import threading
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import httpx
import keyless_clients
import pytest
import requests
import stripe
from keyless_clients import CLIENTS
from support import http_clients
from support.allowed_warnings import allows
from support.mail_server import HANG_UP, OK, SILENCE, mail_server, reserved_port
from support.on_each_store import log, store
from support.peers import in_thread
from support.polling import eventually_sync
from support.stripe_server import stripe_server

from effectlog import Destination, EffectLog, Retry, RunFailed, RunHeld, durable_task, effect, operation_id
from effectlog._core.decorators import declare_task, spec
from effectlog.clients.httpx import EffectKeyTransport
from effectlog.destinations import STRIPE

__all__ = ["log", "store"]
pytestmark = allows("no-key")

RETRIES = {"default": None, "patient": Retry.patient(delay=0), "caller": "caller", "own": Retry(delay=0)}
RESENT_UNDER = {
    "outage": {*RETRIES},
    "429": {*RETRIES},
    "timeout": set(),
    "cut": set(),
    "503": set(),
    "400": set(),
    "bug": {"own"},
}
"""The table. A bug is a ``KeyError`` after a request that has succeeded."""
OF_SMTP = {"429": "421 try later", "timeout": SILENCE, "cut": HANG_UP, "bug": OK, "outage": OK}
"""A mail server's reply never leaves a mail in doubt, so it has nothing like the other statuses."""


class Provider(BaseHTTPRequestHandler):
    """Gives each path's first request the server's trouble."""

    def do_POST(self) -> None:
        server: Any = self.server
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        server.requests[self.path[1:]] += 1
        trouble = server.trouble if server.requests[self.path[1:]] == 1 else ""
        if trouble == "timeout":
            server.is_over.wait(60)
        elif trouble != "cut":
            self.send_response(int(trouble) if trouble.isdigit() else 200)
            self.send_header("Content-Length", "15")
            self.end_headers()
            self.wfile.write(b'{"error": {  }}')

    do_GET = do_POST

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def provider(client: str, trouble: str) -> Iterator[tuple[int, Callable[[str], int]]]:
    """Yield the server's port, and what counts the requests that it has got for an order."""
    if "smtp" in client:
        with reserved_port() as port, mail_server(port, OF_SMTP[trouble]) as inboxes:
            yield port, lambda order: inboxes.tries[f"{order}@example.com"]
        return
    server: Any = ThreadingHTTPServer(("127.0.0.1", 0), Provider)
    server.trouble, server.requests, server.is_over = trouble, Counter(), threading.Event()
    with in_thread(server), ExitStack() as stack:
        stack.callback(server.is_over.set)
        yield server.server_port, server.requests.__getitem__


@pytest.fixture(autouse=True)
def closed(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """A port that refuses connections. The default retries get no pauses."""
    http_clients.stay_local(monkeypatch)
    monkeypatch.setattr(spec, "DEFAULT_RETRY", Retry(delay=0))
    monkeypatch.setattr(declare_task, "DEFAULT_RETRY", spec.DEFAULT_RETRY)
    with reserved_port() as port:
        yield port


def declared(function: Any, retry: str = "default", /, **options: Any) -> Any:
    name = uuid.uuid4().hex
    charge = effect(key="charge", name=name, **options)(function)
    return durable_task(key="{order}", name=name, retry=RETRIES[retry])(charge)


async def end_of(log: EffectLog, pay: Any, order: str) -> tuple[str, int]:
    """Call the task twice. Return the run's state, and how many attempts the first call has made."""
    with suppress(RunFailed, RunHeld):
        await log.run(pay, order)
    (run,) = [one for one in await log.list_runs() if one.idempotency_key == order]
    attempts = len((await (await log.get_run(run.id)).record()).attempts)
    with suppress(RunFailed, RunHeld):
        await log.run(pay, order)
    return (await (await log.get_run(run.id)).record()).state, attempts


def troubled(client: str, trouble: str, port: int, closed: int, calls: Counter[str]) -> Any:
    send = CLIENTS[client]

    def arguments(order: str) -> tuple[int, str, float]:
        calls[order] += 1
        first = trouble if calls[order] == 1 else ""
        return closed if first == "outage" else port, order, 1 if first == "timeout" else 20

    def read_response(order: str) -> None:
        if trouble == "bug" and calls[order] == 1:
            raise KeyError("id")

    def charge(order: str) -> None:
        send(*arguments(order))
        read_response(order)

    async def async_charge(order: str) -> None:
        await send(*arguments(order))
        read_response(order)

    return async_charge if inspect.iscoroutinefunction(send) else charge


@pytest.mark.parametrize(
    ("client", "trouble"),
    [(one, trouble) for one in CLIENTS for trouble in (OF_SMTP if "smtp" in one else RESENT_UNDER)],
)
async def test_a_request_is_resent_only_where_the_table_says_so(
    log: EffectLog, client: str, trouble: str, closed: int
) -> None:
    calls: Counter[str] = Counter()
    with provider(client, trouble) as (port, arrived):
        charge = troubled(client, trouble, port, closed, calls)
        ends = await asyncio.gather(*(end_of(log, declared(charge, retry), retry) for retry in RETRIES))
    is_seen = "stripe" in client and trouble == "bug"  # effectlog sees the writes of Stripe's SDK.
    for retry, (state, attempts) in zip(RETRIES, ends, strict=True):
        if retry in RESENT_UNDER[trouble] and not is_seen:
            assert (state, calls[retry], arrived(retry)) == ("succeeded", 2, 2 - (trouble == "outage")), retry
        else:
            assert (calls[retry], arrived(retry), attempts) == (1, 1, 1), retry
            assert state == ("held" if retry == "patient" else "failed"), retry


@pytest.mark.slow
@pytest.mark.gate_runs("sqlite-*", "postgres-httpx")
@pytest.mark.parametrize("client", CLIENTS)
def test_a_kill_executes_the_effect_again(store: str, client: str) -> None:
    with provider(client, "timeout") as (port, arrived):
        command = [sys.executable, keyless_clients.__file__, store, client, str(port)]
        with subprocess.Popen(command) as killed:
            eventually_sync(lambda: arrived("order"), timeout=60)
            killed.kill()
        subprocess.run(command, check=True, env=os.environ | {"PYTHONWARNINGS": "ignore"})
        assert arrived("order") == 2


@pytest.mark.parametrize("trouble", ["timeout", "cut", "503", "bug"])
@pytest.mark.parametrize("client", ["stripe", "async_stripe"])
async def test_stripes_sdk_is_resent_once_it_gets_our_keys(
    log: EffectLog, client: str, trouble: str, closed: int
) -> None:
    with provider(client, trouble) as (port, arrived):
        charge = troubled(client, trouble, port, closed, Counter())
        pay = declared(charge, destination=STRIPE.replace(settle=0))
        assert (await end_of(log, pay, "A"), arrived("A")) == (("succeeded", 2), 2)


BANK = Destination("bank", key_field="Idempotency-Key", settle=0)
DECLARATIONS = {
    "resend": ({"in_doubt": "resend"}, "timeout", 2),
    "own key": ({"own_key": True}, "timeout", 2),
    "own retry": ({"retry": Retry(delay=0)}, "timeout", 2),
    "own retry of refusals": ({"retry": Retry(delay=0), "not_applied": httpx.ConnectError}, "timeout", 1),
    "an unread key and a timeout": ({"destination": BANK}, "timeout", 1),
    "an unread key and a cut": ({"destination": BANK}, "cut", 1),
    "an unread key and a bug": ({"destination": BANK}, "bug", 2),
    "hold and a 429": ({"in_doubt": "hold"}, "429", 1),
}


@pytest.mark.parametrize(("options", "trouble", "sent"), DECLARATIONS.values(), ids=DECLARATIONS)
async def test_a_declaration_decides(
    log: EffectLog, options: dict[str, Any], trouble: str, sent: int, closed: int
) -> None:
    with provider("httpx", trouble) as (port, arrived):
        await end_of(log, declared(troubled("httpx", trouble, port, closed, Counter()), **options), "A")
        assert arrived("A") == sent


async def test_an_effect_that_has_read_its_operation_id_is_resent(log: EffectLog) -> None:
    def charge(order: str) -> None:
        headers = {"Idempotency-Key": operation_id()}
        httpx.post(f"http://127.0.0.1:{port}/{order}", headers=headers, verify=False)

    with provider("httpx", "cut") as (port, arrived):
        assert (await end_of(log, declared(charge), "A"), arrived("A")) == (("succeeded", 2), 2)


@pytest.mark.parametrize("retry", ["default", "own"])
@pytest.mark.parametrize("trouble", ["outage", "429"])
@pytest.mark.parametrize("second", ["GET", "POST", "POST by Stripe", "POST unseen"])
async def test_a_refusal_is_not_resent_after_a_write(
    log: EffectLog, second: str, trouble: str, retry: str, closed: int
) -> None:
    """A refused read is enough. A refused write needs an adapter that has seen the one before."""

    def charge(order: str) -> None:
        transport = EffectKeyTransport(httpx.HTTPTransport(verify=False))
        with httpx.Client(verify=False) as plain, httpx.Client(transport=transport) as seen:
            (plain if second == "GET" else seen).post(f"http://127.0.0.1:{port}/{order}")
            if second == "POST by Stripe":
                CLIENTS["stripe"](other, order, 20)
            client = seen if second == "POST" else plain
            client.request(
                second.split(maxsplit=1)[0], f"http://127.0.0.1:{other}/{order}"
            ).raise_for_status()

    with provider("httpx", "") as (port, arrived), provider("httpx", trouble) as (busy, _):
        other = closed if trouble == "outage" else busy
        assert (await end_of(log, declared(charge, retry), "A"), arrived("A")) == (("failed", 1), 1)


async def test_a_stripe_read_before_any_write_is_resent(log: EffectLog) -> None:
    def charge(order: str) -> None:
        with closing(stripe.RequestsClient()) as sender:
            client = stripe.StripeClient(
                "sk", base_addresses={"api": f"http://127.0.0.1:{port}"}, http_client=sender
            )
            client.raw_request("get", f"/{order}", max_network_retries=0)

    with provider("stripe", "cut") as (port, arrived):
        pay = declared(charge, destination=STRIPE.replace(settle=0))
        assert (await end_of(log, pay, "A"), arrived("A")) == (("succeeded", 2), 2)


@pytest.mark.parametrize(
    ("loses", "refusals", "state"), [(0, [], "succeeded"), (1, [None, 429, 429], "failed")]
)
async def test_the_retries_of_stripes_sdk_are_seen(
    log: EffectLog, loses: int, refusals: list[int | None], state: str, closed: int
) -> None:
    """Three failures to connect are resent. A 429 after a lost answer isn't, because the key was random."""

    def charge(order: str) -> None:
        calls[order] += 1
        url = server.url if loses or calls[order] > 1 else f"http://127.0.0.1:{closed}"
        with closing(stripe.RequestsClient()) as sender:
            sender._sleep_time_seconds = lambda *_: 0
            client = stripe.StripeClient("sk", base_addresses={"api": url}, http_client=sender)
            client.raw_request("post", "/v1/refunds", max_network_retries=2)

    with stripe_server() as server:
        server.loses, server.refusals, calls = loses, refusals, Counter[str]()
        assert ((await end_of(log, declared(charge), "A"))[0], len(server.applied)) == (state, 1)


def mail_to_nobody() -> None:
    with reserved_port() as port, mail_server(port, "550 no such user"):
        CLIENTS["smtplib"](port, "nobody", 20)


@pytest.mark.parametrize(
    "then",
    [mail_to_nobody, lambda: httpx.post("shop/hook"), lambda: requests.post("", timeout=20)],
    ids=["550", "httpx", "requests"],
)
async def test_a_later_request_that_is_invalid_is_no_failure_to_connect(
    log: EffectLog, then: Callable[[], object]
) -> None:
    def charge(order: str) -> None:
        CLIENTS["httpx"](port, order, 20)
        then()

    with provider("httpx", "") as (port, arrived):
        assert (await end_of(log, declared(charge), "A"), arrived("A")) == (("failed", 1), 1)
