"""Danger: an effect sends two requests under one key, the destination repeats its first answer, and the run
succeeds without the second."""

from __future__ import annotations

import asyncio
import contextvars
import io
import threading
from array import array
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx
import httpx2
import pytest
import requests
from support import peers

from effectlog import Applied, EffectConflict, EffectLog, Retry, RunHeld, durable_task, effect
from effectlog._base.contract import EXAMPLE_OPERATION_ID
from effectlog._core.context import Request, place
from effectlog.clients import httpx as for_httpx
from effectlog.clients import httpx2 as for_httpx2
from effectlog.clients.requests import carry_key
from effectlog.clients.stripe import request_options
from effectlog.destinations import STRIPE

KEY = "Idempotency-Key"


class Shop(BaseHTTPRequestHandler):
    """Answers 200, and what a path asks for; notes method, path, key and body of what arrived whole."""

    protocol_version = "HTTP/1.1"
    seen: list[tuple[str, str, str | None, bytes]]

    def do_POST(self) -> None:
        body = self._body()
        if body is None:
            self.close_connection = True
            return
        self.seen.append((self.command, self.path, self.headers[KEY], body))
        status = 200
        if self.path == "/moved":
            status = 307
        if self.path == "/login-first" and "Authorization" not in self.headers:
            status = 401
        if self.path == "/run-out" and self.headers["Authorization"] == "Bearer old":
            status = 401
        self.send_response(status)
        self.send_header("Content-Length", "2")
        self.send_header("Location", "/here")
        self.end_headers()
        self.wfile.write(b"{}")

    do_GET = do_PUT = do_POST

    def _body(self) -> bytes | None:
        if "Content-Length" in self.headers or "Transfer-Encoding" not in self.headers:
            length = int(self.headers.get("Content-Length", 0))
            body = self.rfile.read(length)
            return body if len(body) == length else None
        chunks = []
        while size := int(self.rfile.readline() or b"-1", 16):
            if size < 0:
                return None
            chunks.append(self.rfile.read(size))
            self.rfile.readline()
        self.rfile.readline()
        return b"".join(chunks)

    def log_message(self, *_: Any) -> None:
        pass


Shopped = tuple[str, list[tuple[str, str, str | None, bytes]]]


class Server(ThreadingHTTPServer):
    def handle_error(self, *_: Any) -> None:
        """A request that is refused on its way breaks its connection."""


@pytest.fixture
def shop() -> Iterator[Shopped]:
    seen: list[tuple[str, str, str | None, bytes]] = []
    server = Server(("127.0.0.1", 0), type("Handler", (Shop,), {"seen": seen}))
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    yield f"http://127.0.0.1:{server.server_address[1]}", seen
    server.shutdown()
    thread.join()
    server.server_close()


Send = Callable[..., Any]


@contextmanager
def requests_session() -> Iterator[Send]:
    def send(method: str, url: str, **options: Any) -> Any:
        if "content" in options:
            options["data"] = options.pop("content")
        return session.request(method, url, **options)

    with carry_key(requests.Session()) as session:
        yield send


def client_of(library: Any, adapters: Any, *, transport: bool) -> Any:
    @contextmanager
    def opened() -> Iterator[Send]:
        own = (
            {"transport": adapters.EffectKeyTransport()} if transport else {"auth": adapters.EffectKeyAuth()}
        )
        with library.Client(**own, follow_redirects=True) as client:
            yield client.request

    return opened


def async_client_of(library: Any, adapters: Any, *, transport: bool) -> Any:
    @contextmanager
    def opened() -> Iterator[Send]:
        own = (
            {"transport": adapters.AsyncEffectKeyTransport()}
            if transport
            else {"auth": adapters.EffectKeyAuth()}
        )
        client = library.AsyncClient(**own, follow_redirects=True)

        def send(method: str, url: str, **options: Any) -> Any:
            if hasattr(options.get("content"), "__next__"):
                options["content"] = awaited(options["content"])
            return runner.run(client.request(method, url, **options))

        with asyncio.Runner() as runner:
            yield send
            runner.run(client.aclose())

    return opened


async def awaited(chunks: Iterator[bytes]) -> AsyncIterator[bytes]:
    for chunk in chunks:
        yield chunk


CLIENTS = {"requests": requests_session}
for library, adapters in ((httpx, for_httpx), (httpx2, for_httpx2)):
    for transport in (True, False):
        how = f"{library.__name__}, {'transport' if transport else 'auth'}"
        CLIENTS[how] = client_of(library, adapters, transport=transport)
        CLIENTS[f"{how}, async"] = async_client_of(library, adapters, transport=transport)


@contextmanager
def inside_an_effect() -> Iterator[Request]:
    request = Request(None, "buy", STRIPE, None, EXAMPLE_OPERATION_ID)
    token = place.set(request)
    try:
        yield request
    finally:
        place.reset(token)


@pytest.fixture(params=CLIENTS)
def send(request: pytest.FixtureRequest) -> Iterator[Send]:
    """A client's way to make requests, in the function of an effect."""
    with inside_an_effect(), CLIENTS[request.param]() as made:
        yield made


ORDER = {"content": b"lamp"}


@pytest.mark.parametrize(
    ("method", "path", "more", "named"),
    [
        ("POST", "/charges", ORDER, "/charges was"),
        ("PUT", "/customers", ORDER, "PUT http"),
        ("POST", "/customers?token=secret", ORDER, "with other content"),
        ("POST", "/customers", {"content": b"bulb"}, "with other content"),
        ("POST", "/customers", lambda: {"content": iter([b"bu", b"lb"])}, "with other content"),
        ("POST", "/customers", lambda: {"content": io.BytesIO(b"bulb")}, "with other content"),
        ("POST", "/customers", lambda: {"content": io.BytesIO()}, "with other content"),
        ("POST", "/customers", {"files": {"file": b"lamp"}}, "with other content"),
    ],
)
def test_another_request_is_refused_before_it_arrives(
    shop: Shopped, send: Send, method: str, path: str, more: Any, named: str
) -> None:
    url, seen = shop
    send("POST", f"{url}/customers", **ORDER)
    with pytest.raises(EffectConflict, match=f"POST {url}/customers under .*{named}") as refused:
        send(method, f"{url}{path}", **(more() if callable(more) else more))
    assert "an effect of its own" in str(refused.value)
    assert "secret" not in str(refused.value)
    assert seen == [("POST", "/customers", EXAMPLE_OPERATION_ID, b"lamp")]


@pytest.mark.parametrize(
    "content",
    [
        lambda: {"content": b"lamp"},
        lambda: {"content": iter([b"la", b"", b"mp"])},
        lambda: {"content": io.BytesIO(b"lamp")},
        lambda: {"files": {"file": ("a.txt", io.BytesIO(b"lamp" * 50_000))}, "data": {"for": "Ann"}},
        dict,
    ],
    ids=["bytes", "generator", "file", "parts", "nothing"],
)
def test_the_same_request_may_be_sent_again(shop: Shopped, send: Send, content: Any) -> None:
    """By a loop in the effect, or an authentication. Each time other boundaries stand between the parts."""
    url, seen = shop
    for _ in range(2):
        send("POST", f"{url}/customers", **content())
        send("GET", f"{url}/customers/1")
    sent = [(path, len(body)) for method, path, _, body in seen if method == "POST"]
    assert sent[0] == sent[1]
    with pytest.raises(EffectConflict):
        send("POST", f"{url}/customers", content=b"bulb")
    assert len(seen) == 4


@pytest.mark.parametrize("kind", [bytearray, memoryview, partial(array, "B")])
def test_whatever_holds_bytes_is_sent_whole(shop: Shopped, kind: Callable[[bytes], Any]) -> None:
    """Such a body is neither read nor iterated: it has numbers."""
    url, seen = shop
    with inside_an_effect(), requests_session() as send:
        for _ in range(2):
            send("POST", f"{url}/customers", content=kind(b"lamp"))
        with pytest.raises(EffectConflict):
            send("POST", f"{url}/customers", content=kind(b"bulb"))
    assert [body for *_, body in seen] == [b"lamp"] * 2


def test_a_redirect_is_no_second_request(shop: Shopped, send: Send) -> None:
    url, seen = shop
    for _ in range(2):
        send("POST", f"{url}/moved", **ORDER)
    assert [path for _, path, *_ in seen] == ["/moved", "/here"] * 2
    with pytest.raises(EffectConflict):
        send("POST", f"{url}/there", **ORDER)


@pytest.mark.parametrize("send", [name for name in CLIENTS if "auth" not in name], indirect=True)
def test_what_never_left_is_no_first_request(shop: Shopped, send: Send) -> None:
    url, seen = shop
    with peers.refusing() as port, pytest.raises(Exception, match=r"refused|connect"):
        send("POST", f"http://127.0.0.1:{port}/customers", **ORDER)
    send("POST", f"{url}/customers", **ORDER)
    assert len(seen) == 1


def test_what_was_not_let_in_is_no_first_request(shop: Shopped, send: Send) -> None:
    url, seen = shop
    send("POST", f"{url}/login-first", **ORDER)
    send("POST", f"{url}/charges", **ORDER)
    assert len(seen) == 2
    with peers.resetting() as port, pytest.raises(EffectConflict):
        send("POST", f"http://127.0.0.1:{port}/charges", **ORDER)


def test_a_key_of_its_own_and_a_login_are_let_through(shop: Shopped, send: Send) -> None:
    url, seen = shop
    send("POST", f"{url}/token", data={"grant_type": "client_credentials"})
    send("POST", f"{url}/token", json={"client_id": "shop", "grant_type": "client_credentials"})
    send("POST", f"{url}/customers", **ORDER)
    send("POST", f"{url}/charges", **ORDER, headers={KEY: "mine"})
    assert [key for *_, key, _ in seen] == [None, None, EXAMPLE_OPERATION_ID, "mine"]


def test_a_login_that_looks_like_any_request_is_let_through(shop: Shopped, send: Send) -> None:
    """As with a user's name and password in JSON, or with the token that has run out."""
    url, seen = shop
    for token in ("Bearer one", "Bearer two"):
        send("POST", f"{url}/session", json={"user": "shop", "password": token})
        send("POST", f"{url}/customers", **ORDER, headers={"Authorization": token})
    assert [path for _, path, *_ in seen] == ["/session", "/customers"] * 2
    with pytest.raises(EffectConflict):
        send("POST", f"{url}/charges", **ORDER, headers={"Authorization": "Bearer two"})


def test_a_token_that_has_run_out_may_be_renewed(shop: Shopped, send: Send) -> None:
    url, seen = shop
    old, new = {"Authorization": "Bearer old"}, {"Authorization": "Bearer new"}
    send("POST", f"{url}/run-out", **ORDER, headers=old)
    send("POST", f"{url}/renew", json={"renew": "me"}, headers=old)
    send("POST", f"{url}/run-out", **ORDER, headers=new)
    assert [path for _, path, *_ in seen] == ["/run-out", "/renew", "/run-out"]
    with pytest.raises(EffectConflict):
        send("POST", f"{url}/charges", **ORDER, headers=new)


def test_a_token_that_was_renewed_in_between_hides_no_second_request(shop: Shopped, send: Send) -> None:
    url, seen = shop
    send("POST", f"{url}/customers", **ORDER, headers={"Authorization": "Bearer old"})
    with pytest.raises(EffectConflict):
        send("POST", f"{url}/charges", **ORDER, headers={"Authorization": "Bearer new"})
    assert len(seen) == 1


def test_another_companys_destination_has_not_seen_the_key(shop: Shopped, send: Send) -> None:
    """A charge, and a message to a chat: each knows the key for its own."""
    url, seen = shop
    elsewhere = url.replace("127.0.0.1", "localhost")
    for _ in range(2):
        send("POST", f"{url}/charges", **ORDER)
        send("POST", f"{elsewhere}/messages", **ORDER)
    for host in (url, elsewhere):
        with pytest.raises(EffectConflict):
            send("POST", f"{host}/refunds", **ORDER)
    assert len(seen) == 4


def test_a_payment_whose_answer_was_lost_is_not_made_elsewhere(shop: Shopped, send: Send) -> None:
    url, seen = shop
    with peers.resetting() as port, pytest.raises(Exception) as lost:
        send("POST", f"http://127.0.0.1:{port}/charges", **ORDER)
    assert not isinstance(lost.value, EffectConflict)
    with pytest.raises(EffectConflict):
        send("POST", f"{url.replace('127.0.0.1', 'localhost')}/charges", **ORDER)
    assert not seen


def test_a_lost_answer_does_not_make_room_for_another_request(shop: Shopped, send: Send) -> None:
    url, seen = shop
    with peers.resetting() as port, pytest.raises(Exception) as lost:
        send("POST", f"http://127.0.0.1:{port}/customers", **ORDER)
    assert not isinstance(lost.value, EffectConflict)
    with pytest.raises(EffectConflict):
        send("POST", f"{url}/charges", **ORDER)
    assert not seen


def test_of_two_threads_one_is_refused(shop: Shopped) -> None:
    url, seen = shop
    start = threading.Barrier(8)
    outcomes: list[str] = []

    def send_one(number: int) -> None:
        start.wait(20)
        try:
            client.post(f"{url}/customers", content=str(number % 2))
        except EffectConflict:
            outcomes.append("refused")
        else:
            outcomes.append("sent")

    with inside_an_effect(), httpx.Client(transport=for_httpx.EffectKeyTransport()) as client:
        threads = [
            threading.Thread(target=contextvars.copy_context().run, args=(send_one, number))
            for number in range(8)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert sorted(outcomes) == ["refused"] * 4 + ["sent"] * 4
    assert len({body for *_, body in seen}) == 1


# --- in a run ----------------------------------------------------------------------------------

now: dict[str, Any] = {}


def buy_by_httpx() -> None:
    with httpx.Client(transport=for_httpx.EffectKeyTransport()) as client:
        client.post(f"{now['url']}/v1/customers")
        client.post(f"{now['url']}/v1/payment_intents")


def buy_with_stripe() -> None:
    client = now["stripe"]
    client.v1.customers.create({"name": "Ann"}, request_options())
    client.v1.payment_intents.create({"amount": 1999, "currency": "eur"}, request_options())


def buy_and_look_away() -> None:
    with suppress(Exception):
        buy_by_httpx()


async def buy_with_stripe_async() -> None:
    client = now["stripe"]
    try:
        await client.v1.customers.create_async({"name": "Ann"}, request_options())
        await client.v1.payment_intents.create_async({"amount": 1999, "currency": "eur"}, request_options())
    finally:
        await client._requestor._client.close_async()


BUYS = {
    function.__name__: effect(key="buy", destination=STRIPE)(function)
    for function in (buy_by_httpx, buy_and_look_away, buy_with_stripe, buy_with_stripe_async)
}


@durable_task(name="buy-twice", retry=Retry(max_attempts=3, delay=0.0))
async def buy(how: str) -> None:
    bought = BUYS[how]()
    if bought is not None:
        await bought


@pytest.fixture
def stripes(shop: Shopped, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    stripe = pytest.importorskip("stripe")
    client = stripe.StripeClient("sk_test_x", base_addresses={"api": shop[0]})
    now.update(url=shop[0], stripe=client)
    yield
    client._requestor._client.close()


@pytest.mark.usefixtures("stripes")
@pytest.mark.parametrize("name", BUYS)
async def test_the_run_is_held_and_names_both(shop: Shopped, tmp_path: Path, name: str) -> None:
    async with EffectLog(tmp_path / "runs.db", check_store=False) as log, log.worker():
        run = await log.enqueue(buy, name)
        with pytest.raises(RunHeld, match=r"POST http\S+/v1/customers .* POST http\S+/v1/payment_intents"):
            await run.result(timeout=20)
        record = await run.record()
    assert [path for _, path, *_ in shop[1]] == ["/v1/customers"]
    assert (record.effects[0].in_doubt, record.effects[0].requests) == (True, 1)


@pytest.mark.usefixtures("stripes")
def test_stripes_own_retries_and_reads_are_no_second_request(
    shop: Shopped, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(now["stripe"]._requestor._options, "max_network_retries", 2, raising=False)
    with inside_an_effect():
        for _ in range(2):
            now["stripe"].v1.customers.create({"name": "Ann"}, request_options())
            now["stripe"].v1.customers.retrieve("cus_1", options=request_options(stripe_account="a"))
        now["stripe"].v1.payment_intents.create({"amount": 1, "currency": "eur"}, {"idempotency_key": "mine"})
    assert [path for method, path, *_ in shop[1] if method == "POST"] == [
        "/v1/customers",
        "/v1/customers",
        "/v1/payment_intents",
    ]


async def test_a_look_up_may_ask_several_times(shop: Shopped, tmp_path: Path) -> None:
    def search() -> Applied:
        with httpx.Client(transport=for_httpx.EffectKeyTransport()) as client:
            for what in ("charges", "refunds"):
                client.post(f"{shop[0]}/search", json={"what": what})
        return Applied("found")

    @effect(key="pay", destination=STRIPE.replace(settle=0), in_doubt=search)
    def pay() -> str:
        raise TimeoutError

    @durable_task(retry=Retry(max_attempts=2, delay=0.0))
    def look() -> str:
        return pay()

    async with EffectLog(tmp_path / "runs.db", check_store=False) as log, log.worker():
        assert await (await log.enqueue(look)).result(timeout=20) == "found"
    assert len(shop[1]) == 2
