"""Danger: on a day with a timeout, an outage or a decline, a decorated function is worse than the bare one.

Each day calls one function twice, through real clients: bare, with ``retry="caller"``, and with the default
retries. A call is described by what its caller got, and by the requests that the receiver got meanwhile.
"""

from __future__ import annotations

import asyncio
import re
import smtplib
import socket
import threading
import uuid
import warnings
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import httpx
import pytest
import stripe
from aiosmtpd.smtp import SMTP
from support.on_each_store import log, store
from support.stripe_server import StripeServer, stripe_server

from effectlog import EffectLog, EffectLogWarning, Retry, durable_task, effect, operation_id
from effectlog._core.decorators import declare_task, spec
from effectlog.clients.failures import NOT_SENT
from effectlog.destinations import STRIPE

__all__ = ["log", "store"]


class Bank(BaseHTTPRequestHandler):
    server: Any

    def do_POST(self) -> None:
        world = self.server.world
        world.received.append(self.headers["Idempotency-Key"])
        if world.weather == "slow":
            self.rfile.read(1)  # Until the client gives up.
            return
        self.send_response(int(world.weather) if world.weather.isdigit() else 200)
        self.send_header("Retry-After", "0")
        self.end_headers()
        self.wfile.write(b"<html>" if world.weather == "garbled" else b'"done"')

    def do_GET(self) -> None:
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@dataclass
class World:
    """A bank, a mail server and Stripe, which all have the same weather."""

    stripe: StripeServer
    ports: dict[str, int] = field(default_factory=dict)
    weather: str = "fine"
    received: list[str | None] = field(default_factory=list)

    def port(self, name: str) -> int:
        return self.ports["closed" if self.weather == "down" else name]

    async def handle_DATA(self, *_: object) -> str:
        self.received.append("mail")
        return "451 try later" if self.weather == "greylisted" else "250 OK"

    def requests(self) -> int:
        """The bank serves one request at a time, so it has read all others once it answers this one."""
        httpx.get(f"http://127.0.0.1:{self.ports['bank']}", verify=False, trust_env=False)
        return len(self.received) + len(self.stripe.keys)


@pytest.fixture
async def world() -> AsyncIterator[World]:
    with stripe_server() as at_stripe, HTTPServer(("127.0.0.1", 0), Bank) as bank, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        bank.world = world = World(at_stripe)
        thread = threading.Thread(target=bank.serve_forever, args=(0.01,))
        thread.start()
        loop = asyncio.get_running_loop()
        async with await loop.create_server(lambda: SMTP(world, hostname="mx"), "127.0.0.1", 0) as mail:
            sockets = {"bank": bank.socket, "mail": mail.sockets[0], "closed": closed}
            world.ports = {name: one.getsockname()[1] for name, one in sockets.items()}
            yield world
        bank.shutdown()
        thread.join()


# --- The requests, each as a sync and an async function -----------------------------------------------------

Request = tuple["Callable[[World], Any]", "Callable[[World], Any]"]


def at_the_bank(key: Callable[[], str] = str) -> Request:
    def client(world: World) -> dict[str, Any]:
        return {
            "base_url": f"http://127.0.0.1:{world.port('bank')}",
            "headers": {"Idempotency-Key": key()},
            "timeout": httpx.Timeout(30, read=0.02 if world.weather == "slow" else 30),
            "verify": False,
            "trust_env": False,
        }

    def pay(world: World) -> str:
        with httpx.Client(**client(world)) as bank:
            return bank.post("/").raise_for_status().json()

    async def pay_async(world: World) -> str:
        async with httpx.AsyncClient(**client(world)) as bank:
            return (await bank.post("/")).raise_for_status().json()

    return pay, pay_async


def own_id() -> str:
    """Stands for ``operation_id()`` in the bare function too."""
    try:
        return operation_id()
    except Exception:
        return uuid.uuid4().hex


def send_mail(world: World) -> str:
    with smtplib.SMTP("127.0.0.1", world.port("mail"), "shop") as server:
        server.sendmail("shop@example.com", "ann@example.com", "Thanks")
    return "done"


def stripe_client(world: World, http: Any) -> Any:
    world.stripe.refusals[:] = [int(world.weather)] if world.weather.isdigit() else []
    return stripe.StripeClient("sk_test_x", base_addresses={"api": world.stripe.url}, http_client=http)


def charge(world: World) -> str:
    http = stripe.HTTPXClient(allow_sync_methods=True, verify_ssl_certs=False)
    try:
        return stripe_client(world, http).v1.charges.create({"amount": 5}).id and "done"
    finally:
        http.close()


async def charge_async(world: World) -> str:
    http = stripe.HTTPXClient(verify_ssl_certs=False)
    try:
        return (await stripe_client(world, http).v1.charges.create_async({"amount": 5})).id and "done"
    finally:
        await http.close_async()


BANK, KEYED_BANK, CARD = at_the_bank(), at_the_bank(own_id), (charge, charge_async)
MAIL: Request = send_mail, lambda world: asyncio.to_thread(send_mail, world)
QUICK = Retry(delay=0)
CAREFUL = {"in_doubt": "hold", "not_applied": NOT_SENT}

# --- The days -----------------------------------------------------------------------------------------------

USED_UP, FALSE = "its run key is used up", "returned False"


@dataclass
class Day:
    """The first call has ``weather``, and the second has fine weather. ``caller``: only if it differs."""

    request: Request
    weather: str
    bare: str
    default: str
    caller: str = ""
    declared: dict[str, Any] = field(default_factory=dict)
    catches: str = ""
    """Where the function catches the error and returns False: around its request, or around its effect."""
    warns: str = ""


def spoiled(error: str, requests: int) -> dict[str, str]:
    """The bare function works at its second call. The default tries thrice, and then keeps the error."""
    return {"bare": f"{error} {requests}, done 1", "default": f"{error} {3 * requests}, {error} 0"}


DAYS = {
    "the bank is too slow": Day(BANK, "slow", "ReadTimeout 1, done 1", *["ReadTimeout 1, ReadTimeout 0"] * 2),
    "the bank is too slow, and gets a key": Day(KEYED_BANK, "slow", **spoiled("ReadTimeout", 1)),
    "the bank is too slow, and a person decides": Day(
        BANK, "slow", "ReadTimeout 1, done 1", *["RunHeld 1, RunHeld 0"] * 2, declared=CAREFUL
    ),
    "the bank is down": Day(BANK, "down", **spoiled("ConnectError", 0), declared=CAREFUL),
    "the bank answers 503": Day(KEYED_BANK, "503", **spoiled("HTTPStatusError", 1)),
    "the bank answers 429": Day(KEYED_BANK, "429", **spoiled("HTTPStatusError", 1)),
    "a proxy garbles the answer": Day(
        BANK, "garbled", "JSONDecodeError 1, done 1", *["JSONDecodeError 1, JSONDecodeError 0"] * 2
    ),
    "the mail server is down": Day(MAIL, "down", **spoiled("ConnectionRefusedError", 0), declared=CAREFUL),
    "the mail is greylisted": Day(MAIL, "greylisted", **spoiled("SMTPDataError", 1), declared=CAREFUL),
    "the function's own check raises": Day(MAIL, "unconfirmed", **spoiled("LookupError", 0)),
    "the function fails after its request": Day(
        MAIL, "locked", "TimeoutError 1, done 1", "TimeoutError 1, TimeoutError 0", "TimeoutError 1, done 0"
    ),
    "the customer clicks twice": Day(BANK, "fine", "done 1, done 1", *["done 1, done 0"] * 2),
    "the card is declined": Day(
        CARD,
        "402",
        "CardError 1, done 1",
        *["CardError 1, CardError 0"] * 2,
        declared={"destination": STRIPE},
    ),
    "Stripe misses the customer": Day(
        CARD, "404", **spoiled("InvalidRequestError", 1), declared={"destination": STRIPE}
    ),
    "Stripe's API key has expired": Day(
        CARD, "401", **spoiled("AuthenticationError", 1), declared={"destination": STRIPE}
    ),
    "the task returns False": Day(
        MAIL, "down", "False 0, done 1", *["False 0, False 0"] * 2, CAREFUL, "effect", USED_UP
    ),
    "the task returns False after a doubt": Day(
        BANK, "slow", "False 1, done 1", *["False 1, False 0"] * 2, {}, "effect", "is in doubt after an error"
    ),
    "the one function returns False": Day(
        MAIL, "down", "False 0, done 1", *["False 0, False 0"] * 2, CAREFUL, "request", FALSE
    ),
}


def function_of(day: Day, world: World, *, is_async: bool, as_effect: Any) -> Any:
    """Return the application's function. If it has nothing but its request, that is the effect itself."""

    def check(weather: str, error: type[Exception]) -> None:
        if world.weather == weather:
            raise error

    def caught(where: str) -> tuple[type[Exception], ...]:
        return (Exception,) if day.catches == where else ()

    def request() -> Any:
        try:
            return day.request[0](world)
        except caught("request"):
            return False

    async def request_async() -> Any:
        try:
            return await day.request[1](world)
        except caught("request"):
            return False

    send = as_effect(request_async if is_async else request)

    def job() -> Any:
        check("unconfirmed", LookupError)
        try:
            answer = send()
        except caught("effect"):
            return False
        check("locked", TimeoutError)
        return answer

    async def job_async() -> Any:
        check("unconfirmed", LookupError)
        try:
            answer = await send()
        except caught("effect"):
            return False
        check("locked", TimeoutError)
        return answer

    has_more = day.catches == "effect" or day.weather in ("unconfirmed", "locked")
    return (job_async if is_async else job) if has_more else send


async def lived(day: Day, world: World, function: Any, *, is_async: bool) -> tuple[str, list[Any]]:
    """Return the description of both calls, and what each returned or raised."""
    calls, got = [], []
    for world.weather in (day.weather, "fine"):
        before = await asyncio.to_thread(world.requests)
        (one,) = await asyncio.gather(
            function() if is_async else asyncio.to_thread(function), return_exceptions=True
        )
        name = type(one).__name__ if isinstance(one, Exception) else one
        calls.append(f"{name} {await asyncio.to_thread(world.requests) - before}")
        got.append(one)
    return ", ".join(calls), got


@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async def"])
@pytest.mark.parametrize("retry", ["caller", "default"])
@pytest.mark.parametrize("name", DAYS)
async def test_the_same_function_bare_and_decorated(
    name: str, retry: str, is_async: bool, world: World, log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    day, own = DAYS[name], uuid.uuid4().hex
    bare = function_of(day, world, is_async=is_async, as_effect=lambda function: function)
    calls, (first, _) = await lived(day, world, bare, is_async=is_async)
    assert calls == day.bare

    function = function_of(day, world, is_async=is_async, as_effect=effect("send", name=own, **day.declared))
    for module in (spec, declare_task):  # The default retries, without their pauses.
        monkeypatch.setattr(module, "DEFAULT_RETRY", QUICK)
    task = durable_task(key="order", name=own, retry=retry if retry == "caller" else None)(function)
    world.received.clear()
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always", EffectLogWarning)
        calls, (got, again) = await lived(day, world, task, is_async=is_async)
    assert calls == (day.default if retry == "default" else day.caller or day.bare)
    assert [(day.warns in str(one.message), one.filename) for one in warned] == [(True, __file__)] * bool(
        day.warns
    )
    if day.request is KEYED_BANK:
        assert len(set(world.received)) == 1
    if isinstance(first, Exception) and "RunHeld" not in calls:
        assert (isinstance(got, type(first)), str(got)) == (True, str(first))
        for attribute in ("errno", "smtp_code", "code", "http_status"):
            assert getattr(got, attribute, None) == getattr(first, attribute, None)
        if isinstance(again, Exception):
            assert re.search("is a replay|has replayed this error", "".join(again.__notes__))
