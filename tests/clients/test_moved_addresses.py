"""Danger: a client follows a 301 without the body, and its 200 is recorded as a delivered webhook."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib import import_module
from typing import Any

import pytest
import requests
from support import peers
from support.executing import executed
from support.http_clients import stay_local
from support.own_log import log
from support.providers import task

from effectlog import Applied, ConfigurationError, EffectLog, NotApplied, RunRecord, effect
from effectlog.clients.requests import EffectKeyAdapter, carry_key
from effectlog.destinations import STRIPE

__all__ = ["log"]

HTTPX = [
    f"{library} {kind}{form}"
    for library in ("httpx", "httpx2")
    for kind in ("", "Async")
    for form in ("EffectKeyTransport", "EffectKeyAuth")
]
CLIENTS = [*HTTPX, "requests carry_key", "requests EffectKeyAdapter"]
DELIVERED = ("POST", "/new", b"paid")


@dataclass
class Site:
    """Answers ``/301`` with that status, and so on. Each redirect leads to ``/new``, unless ``/307/301``."""

    url: str = ""
    received: list[tuple[str, str, bytes]] = field(default_factory=list)


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    stay_local(monkeypatch)
    site = Site()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            path = self.path.partition("?")[0]
            site.received.append(
                (self.command, path, self.rfile.read(int(self.headers["Content-Length"] or 0)))
            )
            self.send_response(200 if path == "/new" else int(path[1:4]))
            self.send_header("Location", f"{path[4:] or '/new'}?token=s3cret")
            self.send_header("Content-Length", "0")
            self.end_headers()

        do_GET = do_PUT = do_PATCH = do_DELETE = do_POST

        def log_message(self, *_: object) -> None:
            pass

    with peers.in_thread(HTTPServer(("127.0.0.1", 0), Handler)) as server:
        site.url = f"http://127.0.0.1:{server.server_port}"
        yield site


def send(client: str, url: str, method: str = "POST", body: bytes = b"paid", *, follow: bool = True) -> Any:
    """Return the response, or for an async client what gives it."""
    name, form = client.split()
    if name == "requests":
        with carry_key(requests.Session()) if form == "carry_key" else requests.Session() as session:
            if form != "carry_key":
                session.mount("http://", EffectKeyAdapter())
            return session.request(method, url, data=body, allow_redirects=follow)
    library, ours = import_module(name), import_module(f"effectlog.clients.{name}")
    plain = library.AsyncHTTPTransport if "Async" in form else library.HTTPTransport
    options = {"follow_redirects": follow, "transport": plain(verify=False)}  # Loading certificates is slow.
    if "Auth" in form:
        options["auth"] = ours.EffectKeyAuth()
    else:
        options["transport"] = getattr(ours, form)(options["transport"])

    async def request() -> Any:
        async with library.AsyncClient(**options) as opened:
            return await opened.request(method, url, content=body)

    if "Async" in form:
        return request()
    with library.Client(**options) as opened:
        return opened.request(method, url, content=body)


def webhook(client: str, request: Any, **options: Any) -> Any:
    """Return a task whose effect makes the request, and swallows whatever that raises."""

    def posts() -> None:
        with suppress(BaseException):
            request()

    async def posts_async() -> None:
        with suppress(BaseException):
            await request()

    declared = effect(key="post", name="post", **(options or {"in_doubt": "hold"}))
    return task(declared(posts_async if "Async" in client else posts))


def reason(record: RunRecord) -> str:
    assert (record.state, record.effects[0].error is None) == ("held", False)
    return record.effects[0].error.message


@pytest.mark.parametrize("options", [{"in_doubt": "hold"}, {"destination": STRIPE}])
@pytest.mark.parametrize("client", CLIENTS)
async def test_a_post_that_gets_a_301_holds_the_run_until_the_address_is_corrected(
    log: EffectLog, site: Site, client: str, options: Any
) -> None:
    url = f"{site.url}/301?token=s3cret".replace("//", "//ann:s3cret@")
    announce = webhook(client, lambda: send(client, url), **options)
    record = await executed(log, announce)
    assert f"POST {site.url}/301 was not delivered: it got a 301 to {site.url}/new," in reason(record)
    assert "s3cret" not in repr(record)
    before = [("POST", "/301", b"paid"), *[("GET", "/new", b"")] * ("Auth" in client)]
    assert site.received == before

    url = reason(record).partition("301 to ")[2].partition(",")[0]
    await log.resolve(record.id, "post", NotApplied(), by="ann")
    async with log.worker(tasks=[announce]):
        await (await log.get_run(record.id)).result(timeout=10)
    assert site.received == [*before, DELIVERED]


async def test_a_request_to_a_stored_address_is_finished_by_hand(log: EffectLog, site: Site) -> None:
    @effect(key="post", in_doubt="hold")
    def posts(url: str) -> None:
        try:
            send("requests carry_key", url)
        except Exception:
            send("requests carry_key", f"{site.url}/new", body=b"fallback")

    announce = task(posts)
    record = await executed(log, announce, f"{site.url}/301")
    assert "send the request by hand instead, and resolve the effect as applied" in reason(record)
    await asyncio.to_thread(send, "requests carry_key", f"{site.url}/new")
    await log.resolve(record.id, "post", Applied(), by="ann")
    async with log.worker(tasks=[announce]):
        await (await log.get_run(record.id)).result(timeout=10)
    assert site.received == [("POST", "/301", b"paid"), DELIVERED]


@pytest.mark.parametrize(
    "client", ["httpx EffectKeyTransport", "httpx2 AsyncEffectKeyAuth", "requests carry_key"]
)
class TestRedirects:
    @pytest.mark.parametrize("path", ["/302", "/303", "/307", "/308", "/303/301"])
    async def test_other_redirects_succeed(self, log: EffectLog, site: Site, client: str, path: str) -> None:
        record = await executed(log, webhook(client, lambda: send(client, site.url + path)))
        last = DELIVERED if path in ("/307", "/308") else ("GET", "/new", b"")
        assert (record.state, site.received[-1]) == ("succeeded", last)

    async def test_a_301_after_a_307_holds(self, log: EffectLog, site: Site, client: str) -> None:
        record = await executed(log, webhook(client, lambda: send(client, f"{site.url}/307/301")))
        assert f"POST {site.url}/301 was not delivered" in reason(record)

    @pytest.mark.parametrize(
        ("method", "body"), [("PUT", b"paid"), ("PATCH", b"paid"), ("DELETE", b""), ("GET", b"")]
    )
    async def test_another_method_is_held_only_if_it_loses_its_body(
        self, log: EffectLog, site: Site, client: str, method: str, body: bytes
    ) -> None:
        record = await executed(log, webhook(client, lambda: send(client, f"{site.url}/301", method, body)))
        if body and "requests" in client:
            assert (record.state, site.received[1:]) == ("held", [])
        else:
            assert (record.state, site.received[1:]) == ("succeeded", [(method, "/new", body)])

    async def test_a_returned_301_is_no_success(self, log: EffectLog, site: Site, client: str) -> None:
        record = await executed(log, webhook(client, lambda: send(client, f"{site.url}/301", follow=False)))
        assert f"301 to {site.url}/new" in reason(record)
        assert len(site.received) == 1


@pytest.mark.parametrize("client", ["httpx EffectKeyTransport", "httpx EffectKeyAuth", "requests carry_key"])
class TestOwnHandling:
    async def test_a_function_may_repeat_its_post_there(
        self, log: EffectLog, site: Site, client: str
    ) -> None:
        def follows() -> None:
            send(client, site.url + send(client, f"{site.url}/301", follow=False).headers["Location"])

        record = await executed(log, webhook(client, follows, destination=STRIPE))
        assert (record.state, site.received[1:]) == ("succeeded", [DELIVERED])

    async def test_a_function_may_raise_a_final_error(self, log: EffectLog, site: Site, client: str) -> None:
        @effect(key="post", in_doubt="hold", final=LookupError)
        def posts() -> None:
            raise LookupError(send(client, f"{site.url}/301", follow=False).status_code)

        record = await executed(log, task(posts))
        assert (record.state, record.effects[0].in_doubt, len(site.received)) == ("failed", False, 1)

    def test_a_call_outside_effects_is_unchanged(self, site: Site, client: str) -> None:
        assert send(client, f"{site.url}/301").status_code == 200
        assert site.received[1:] == [("GET", "/new", b"")]

    @pytest.mark.filterwarnings("ignore::effectlog.EffectLogWarning")
    def test_an_effect_outside_a_task_raises(self, site: Site, client: str) -> None:
        with pytest.raises(ConfigurationError, match=r"301 to .*/new.* Correct the address\.$"):
            effect(key="post", name="post", in_doubt="hold")(lambda: send(client, f"{site.url}/301"))()
