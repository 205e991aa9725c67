"""Danger: a request that may have arrived is taken for one that was never sent."""

from __future__ import annotations

import asyncio
import smtplib
import socket
import subprocess
import sys
import urllib.error
import urllib.request
import xmlrpc.client
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, contextmanager
from contextvars import ContextVar
from email.message import EmailMessage
from functools import partial
from multiprocessing import get_context
from typing import Any

import aiohttp
import anyio.to_process
import botocore.session
import httpx
import httpx2
import pytest
import requests
import stripe
import tenacity
from botocore.config import Config
from botocore.exceptions import EndpointConnectionError
from requests.adapters import HTTPAdapter, Retry
from support import peers

from effectlog import EffectLog, durable_task, effect
from effectlog import Retry as EffectRetry
from effectlog._base.contract import Verdict
from effectlog.clients.failures import (
    NOT_SENT,
    NOT_SENT_AIOHTTP,
    NOT_SENT_BOTOCORE,
    NOT_SENT_HTTPX,
    NOT_SENT_REQUESTS,
    NOT_SENT_SMTP,
    NOT_SENT_SOCKET,
    NOT_SENT_STRIPE,
    REFUSED_SMTP,
)
from effectlog.destinations import STRIPE

NO_SUCH_HOST = "http://no-such-host.invalid"


def raised(call: Callable[[], Any]) -> BaseException:
    """What the call raises; its failure to raise is a failure of the test."""
    with pytest.raises(Exception) as caught:
        call()
    return caught.value


patience = ContextVar("patience", default=20.0)
"""Seconds for which a client waits."""
to_connect = ContextVar("to_connect", default=20.0)
"""The same for the connect of an async client, which would time out if its loop stood still."""


# --- one request by each client; ``tries`` by those that repeat by themselves ---------------------------


def by_httpx(url: str, proxy: str | None = None, library: Any = httpx) -> Any:
    options = {"timeout": patience.get(), "trust_env": False, "follow_redirects": True}
    with library.Client(proxy=proxy, **options) as client:
        return client.post(url, json={})


def by_async_httpx(url: str, proxy: str | None = None, library: Any = httpx) -> Any:
    async def post() -> Any:
        timeout = library.Timeout(to_connect.get(), read=patience.get())
        options = {"timeout": timeout, "trust_env": False, "follow_redirects": True}
        async with library.AsyncClient(proxy=proxy, **options) as client:
            return await client.post(url, json={})

    return asyncio.run(post())


def by_httpx2(url: str, proxy: str | None = None) -> Any:
    return by_httpx(url, proxy, httpx2)


def by_async_httpx2(url: str, proxy: str | None = None) -> Any:
    return by_async_httpx(url, proxy, httpx2)


def by_requests(url: str, proxy: str | None = None, tries: int = 1) -> Any:
    with requests.Session() as session:
        session.trust_env = False
        session.proxies = {"http": proxy} if proxy else {}
        retry = Retry(total=tries - 1, allowed_methods=None) if tries > 1 else 0
        session.mount("http://", HTTPAdapter(max_retries=retry))
        return session.post(url, json={}, timeout=patience.get())


def by_aiohttp(url: str, proxy: str | None = None, tries: int = 1) -> Any:
    async def request() -> Any:
        timeout = aiohttp.ClientTimeout(sock_connect=to_connect.get(), sock_read=patience.get())
        async with aiohttp.ClientSession(timeout=timeout) as session:
            # PUT is one of the methods that aiohttp repeats without being asked.
            return await session.request("PUT" if tries > 1 else "POST", url, json={}, proxy=proxy)

    return asyncio.run(request())


def by_urllib(url: str, proxy: str | None = None) -> Any:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({"http": proxy} if proxy else {}))
    try:
        return opener.open(urllib.request.Request(url, data=b"{}"), timeout=patience.get())
    except urllib.error.HTTPError as answered:
        answered.close()
        raise


def by_botocore(url: str, proxy: str | None = None, tries: int = 1) -> Any:
    session = botocore.session.get_session()
    session.set_credentials("id", "secret")
    config = Config(
        retries={"total_max_attempts": tries, "mode": "standard"},
        connect_timeout=patience.get(),
        read_timeout=patience.get(),
        proxies={"http": proxy} if proxy else None,
    )
    client = session.create_client("sesv2", region_name="eu-west-1", endpoint_url=url, config=config)
    with closing(client):
        return client.send_email(Content={"Raw": {"Data": b"x"}})


def by_stripe(url: str, proxy: str | None = None, tries: int = 1, by: str = "RequestsClient") -> Any:
    more = {"allow_sync_methods": True} if by == "HTTPXClient" else {}
    sender = getattr(stripe, by)(timeout=patience.get(), proxy=proxy, **more)
    client = stripe.StripeClient(
        "sk_test_x", base_addresses={"api": url}, http_client=sender, max_network_retries=tries - 1
    )
    with closing(sender):
        return client.v1.payment_intents.create({"amount": 1999, "currency": "eur"})


def by_stripe_httpx2(url: str, proxy: str | None = None, tries: int = 1) -> Any:
    return by_stripe(url, proxy, tries, "HTTPXClient")


def by_xmlrpc(url: str, tries: int = 1) -> Any:
    with xmlrpc.client.ServerProxy(url) as server:
        return server.pay(1999)


def by_httplib2(url: str, tries: int = 1) -> Any:
    httplib2 = pytest.importorskip("httplib2")
    with closing(httplib2.Http(timeout=patience.get())) as client:
        return client.request(url, "POST", "{}")


def by_tenacity(url: str, tries: int = 1) -> Any:
    again = tenacity.retry(stop=tenacity.stop_after_attempt(tries), reraise=True)
    return again(by_httpx)(url)


def by_tenacity_loop(url: str, tries: int = 1) -> Any:
    async def loop() -> None:
        async for attempt in tenacity.AsyncRetrying(stop=tenacity.stop_after_attempt(tries), reraise=True):
            with attempt:
                async with aiohttp.ClientSession() as session:
                    await session.post(url)

    asyncio.run(loop())


CLIENTS = [
    (by_httpx, NOT_SENT_HTTPX),
    (by_async_httpx, NOT_SENT_HTTPX),
    (by_httpx2, NOT_SENT_HTTPX),
    (by_async_httpx2, NOT_SENT_HTTPX),
    (by_requests, NOT_SENT_REQUESTS),
    (by_aiohttp, NOT_SENT_AIOHTTP),
    (by_urllib, NOT_SENT_SOCKET),
    (by_botocore, NOT_SENT_BOTOCORE),
    (by_stripe, NOT_SENT_STRIPE),
    (by_stripe_httpx2, NOT_SENT_STRIPE),
]
REPEATING = [
    by_requests,
    by_aiohttp,
    by_botocore,
    by_stripe,
    by_stripe_httpx2,
    by_xmlrpc,
    by_httplib2,
    by_tenacity,
    by_tenacity_loop,
]

FOLLOWING = [(by, group) for by, group in CLIENTS if by is not by_botocore]

each_client = pytest.mark.parametrize(("client", "group"), CLIENTS, ids=[by.__name__ for by, _ in CLIENTS])


@contextmanager
def impatient(peer: Callable[[], Any], *limits: ContextVar[float]) -> Iterator[int]:
    """The peer, and clients that don't wait for it for long."""
    before = [limit.set(0.3) for limit in limits]
    try:
        with peer() as port:
            yield port
    finally:
        for token in before:
            token.var.reset(token)


silent = partial(impatient, peers.silent, patience)
"""Reads the request and never answers."""


@contextmanager
def nowhere() -> Iterator[None]:
    yield None


@each_client
@pytest.mark.parametrize("peer", [peers.refusing, nowhere])
def test_a_refused_or_nameless_host_was_not_reached(
    client: Callable[[str], Any], group: type[Exception], peer: Callable[[], Any]
) -> None:
    with peer() as port:
        error = raised(lambda: client(f"http://127.0.0.1:{port}" if port else NO_SUCH_HOST))
    assert isinstance(error, group), repr(error)
    assert isinstance(error, (KeyError, NOT_SENT)), "a group works inside a tuple"


@each_client
def test_a_connect_that_timed_out_was_not_reached(
    client: Callable[[str], Any], group: type[Exception]
) -> None:
    if client is by_urllib:
        pytest.skip("urllib raises the same error after a lost answer")
    with impatient(peers.overfull, patience, to_connect) as port:
        error = raised(lambda: client(f"http://127.0.0.1:{port}"))
    assert isinstance(error, group), repr(error)


@each_client
@pytest.mark.parametrize("peer", [silent, peers.resetting, peers.vanishing])
def test_a_request_that_left_is_in_no_group(
    client: Callable[[str], Any], group: type[Exception], peer: Callable[[], Any]
) -> None:
    with peer() as port:
        error = raised(lambda: client(f"http://127.0.0.1:{port}"))
    assert not isinstance(error, group), repr(error)
    assert not isinstance(error, NOT_SENT)


@pytest.mark.parametrize(("client", "group"), FOLLOWING, ids=[by.__name__ for by, _ in FOLLOWING])
@pytest.mark.parametrize("status", [303, 307, 308])
@pytest.mark.parametrize("target", ["http://127.0.0.1:{port}/", NO_SUCH_HOST, "ftp://x/"])
def test_a_request_that_was_answered_by_a_redirect_to_nowhere_had_arrived(
    client: Callable[[str], Any], group: type[Exception], status: int, target: str
) -> None:
    with (
        peers.refusing() as port,
        peers.answering(status, {}, {"Location": target.format(port=port)}) as (url, received),
    ):
        error = raised(lambda: client(url))
    assert len(received) == 1
    assert not isinstance(error, group), repr(error)
    assert not isinstance(error, NOT_SENT)


@pytest.mark.parametrize("client", [by_httpx, by_async_httpx2, by_requests, by_aiohttp])
def test_what_the_target_of_a_redirect_refuses_is_another_request(client: Callable[..., Any]) -> None:
    with peers.answering(401, {}) as (target, _):
        refused = raised(lambda: client(target).raise_for_status())
        with peers.answering(303, {}, {"Location": target}) as (url, _):
            redirected = raised(lambda: client(url).raise_for_status())
    assert STRIPE.classify(refused) is Verdict.NOT_APPLIED
    assert STRIPE.classify(redirected) is Verdict.UNKNOWN


@pytest.mark.parametrize("client", [by_httpx, by_httpx2, by_requests, by_aiohttp])
def test_an_address_that_the_destination_got_wrong_is_none_of_the_callers(client: Callable[..., Any]) -> None:
    with peers.answering(303, {}, {"Location": "http://["}) as (url, _):
        assert not isinstance(raised(lambda: client(url)), NOT_SENT)
    assert isinstance(raised(lambda: client("http://[")), NOT_SENT)


@each_client
def test_only_a_proxy_that_was_not_reached_has_passed_nothing_on(
    client: Callable[[str, str], Any], group: type[Exception]
) -> None:
    with peers.refusing() as port:
        assert isinstance(raised(lambda: client(NO_SUCH_HOST, f"http://127.0.0.1:{port}")), group)
    for peer in (peers.vanishing, peers.resetting, silent):
        with peer() as port:
            error = raised(lambda port=port: client(NO_SUCH_HOST, f"http://127.0.0.1:{port}"))
        assert not isinstance(error, NOT_SENT), repr(error)


@pytest.mark.parametrize("client", REPEATING, ids=lambda by: by.__name__)
def test_a_clients_own_retry_that_was_refused_proves_nothing_of_the_try_before(
    client: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stripe._http_client.HTTPClient, "MAX_DELAY", 0.0)
    monkeypatch.setattr("botocore.retries.standard.ExponentialBackoff.delay_amount", lambda *_: 0.0)
    with peers.vanishing() as port:
        error = raised(lambda: client(f"http://127.0.0.1:{port}", tries=2))
    assert "onnect" in repr(error), "it is the refused retry that is seen"
    assert not isinstance(error, NOT_SENT), repr(error)
    with peers.refusing() as port:
        assert isinstance(raised(lambda: client(f"http://127.0.0.1:{port}")), NOT_SENT)


def once_more(client: Callable[[str], Any], first: str, then: str) -> Any:
    """What many write around a request."""
    try:
        return client(first)
    except Exception:
        return client(then)


@each_client
def test_a_second_try_after_a_lost_answer_proves_nothing(
    client: Callable[[str], Any], group: type[Exception]
) -> None:
    with peers.refusing() as closed, peers.vanishing() as lost:
        refused, vanished = f"http://127.0.0.1:{closed}", f"http://127.0.0.1:{lost}"
        assert not isinstance(raised(lambda: once_more(client, vanished, refused)), group)
        assert isinstance(raised(lambda: once_more(client, refused, refused)), group)


def test_a_second_try_after_urllibs_bare_timeout_proves_nothing() -> None:
    def post(url: str) -> Any:
        return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, b"{}", timeout=0.2)

    with peers.refusing() as closed, socket.create_server(("127.0.0.1", 0)) as mute:
        urls = [f"http://127.0.0.1:{port}" for port in (mute.getsockname()[1], closed)]
        assert not isinstance(raised(lambda: once_more(post, *urls)), NOT_SENT)


@pytest.mark.parametrize("library", [httpx, requests])
def test_a_look_up_that_got_no_answer_was_no_first_try(library: Any) -> None:
    with peers.refusing() as closed, peers.vanishing() as lost:

        def find_or_make() -> None:
            try:
                library.get(f"http://127.0.0.1:{lost}", timeout=20)
            except Exception:
                library.post(f"http://127.0.0.1:{closed}", timeout=20)

        assert isinstance(raised(find_or_make), NOT_SENT)


async def test_the_failure_of_another_effect_was_no_first_try() -> None:
    """Its task pays in another way meanwhile."""
    calls = []

    @effect(key="card", in_doubt="hold", final=(httpx.TransportError,))
    def by_card() -> None:
        by_httpx(f"http://127.0.0.1:{lost}")

    @effect(key="invoice", in_doubt="hold", not_applied=(NOT_SENT_HTTPX,))
    def by_invoice() -> str:
        calls.append("invoice")
        return "sent" if len(calls) > 1 else by_httpx(f"http://127.0.0.1:{closed}")

    @durable_task(name="buy", retry=EffectRetry(delay=0))
    def buy() -> str:
        try:
            by_card()
        except httpx.TransportError:
            return by_invoice()
        return "card"

    with peers.refusing() as closed, peers.vanishing() as lost:
        async with EffectLog(":memory:") as log:
            assert await log.run(buy) == "sent"


def test_retries_of_a_connect_that_urllib3_counts_were_never_sent() -> None:
    with peers.refusing() as port:
        error = raised(lambda: by_requests(f"http://127.0.0.1:{port}", tries=3))
    assert isinstance(error, NOT_SENT_REQUESTS), repr(error)


def test_what_aiobotocore_wraps_tells_a_refused_connection_from_a_lost_answer() -> None:
    """It raises one class for both, around the error of aiohttp or httpx."""
    for client in (by_aiohttp, by_async_httpx2):
        for peer, not_sent in ((peers.refusing, True), (peers.resetting, False)):
            with peer() as port:
                wrapped = raised(lambda port=port, client=client: client(f"http://127.0.0.1:{port}"))
            error = EndpointConnectionError(endpoint_url="http://x", error=wrapped)
            assert isinstance(error, NOT_SENT_BOTOCORE) is not_sent, repr(wrapped)


def in_a_pool(function: Callable[[str], Any], url: str) -> Any:
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        return pool.submit(function, url).result()


def by_anyio(function: Callable[[str], Any], url: str) -> Any:
    async def post() -> Any:
        return await anyio.to_process.run_sync(function, url)

    return asyncio.run(post())


@pytest.mark.parametrize("elsewhere", [in_a_pool, by_anyio])
def test_an_error_that_came_from_another_process_left_its_proof_there(elsewhere: Callable[..., Any]) -> None:
    with (
        peers.refusing() as port,
        peers.answering(307, {}, {"Location": f"http://127.0.0.1:{port}/"}) as (url, _),
    ):
        error = raised(lambda: elsewhere(by_requests, url))
    assert isinstance(error, requests.ConnectionError), repr(error)
    assert not isinstance(error, NOT_SENT)


def test_an_error_that_a_mock_raises_is_what_its_class_says() -> None:
    for error in (
        httpx2.ConnectError("refused"),
        requests.ConnectTimeout(),
        aiohttp.ConnectionTimeoutError(),
        EndpointConnectionError(endpoint_url="http://x"),
    ):
        assert isinstance(error, NOT_SENT), repr(error)


def test_waiting_for_a_free_connection_is_not_sending() -> None:
    limits, timeout = httpx.Limits(max_connections=1), httpx.Timeout(5.0, pool=0.05)
    with (
        peers.answering(200, {}) as (url, received),
        httpx.Client(limits=limits, timeout=timeout, trust_env=False) as client,
        client.stream("GET", url),  # holds the one connection until its body is read
    ):
        error = raised(lambda: client.post(url))
    assert isinstance(error, httpx.PoolTimeout)
    assert isinstance(error, NOT_SENT_HTTPX)
    assert len(received) == 1


def test_a_request_without_a_usable_address_was_not_sent() -> None:
    for address in ("nothing://x", "http://"):
        assert isinstance(raised(lambda address=address: by_httpx(address)), NOT_SENT_HTTPX)
        assert isinstance(raised(lambda address=address: by_requests(address)), NOT_SENT_REQUESTS)


def send_mail(port: int) -> None:
    message = EmailMessage()
    message["From"], message["To"] = "shop@example.org", "you@example.org"
    message.set_content("thanks")
    with smtplib.SMTP("127.0.0.1", port, timeout=1, local_hostname="localhost") as server:
        server.send_message(message)


@pytest.mark.parametrize(
    ("replies", "not_sent", "for_good"),
    [
        ({"greeting": "554 go away"}, True, False),
        ({"ehlo": "550 no", "helo": "550 no"}, True, False),
        ({"mail": "550 not you"}, True, True),
        ({"mail": "450 not now"}, True, False),
        ({"rcpt": "550 nobody"}, True, True),
        ({"rcpt": "451 greylisted"}, True, False),
        ({"data": "554 no"}, True, True),
        ({"end": "554 spam"}, True, True),
        ({"end": "451 try later"}, True, False),
        ({"end": ""}, False, False),
        ({"rcpt": ""}, False, False),
        ({"greeting": ""}, True, False),
        ({"ehlo": ""}, True, False),
        ({"quit": "550 no"}, False, False),  # the mail itself was accepted
    ],
)
def test_a_mail_that_the_server_refused_was_not_sent(
    replies: dict[str, str], not_sent: bool, for_good: bool
) -> None:
    with peers.smtp(**replies) as port:
        error = raised(lambda: send_mail(port))
    assert isinstance(error, NOT_SENT_SMTP) is not_sent, repr(error)
    assert isinstance(error, REFUSED_SMTP) is for_good, repr(error)


def test_an_accepted_mail_raises_nothing_and_an_unreached_server_was_not_sent_to() -> None:
    with peers.smtp() as port:
        send_mail(port)
    with peers.refusing() as port:
        assert isinstance(raised(lambda: send_mail(port)), NOT_SENT_SMTP)


@pytest.mark.parametrize(("recipients", "not_sent"), [(["a@x.org"], True), (["a@x.org", "b@x.org"], False)])
def test_what_lmtp_answers_for_one_recipient_says_nothing_of_the_next(
    recipients: list[str], not_sent: bool
) -> None:
    with peers.smtp(end="550 mailbox is full") as port, smtplib.LMTP("127.0.0.1", port, timeout=1) as server:
        error = raised(lambda: server.sendmail("shop@x.org", recipients, "thanks"))
    assert isinstance(error, NOT_SENT_SMTP) is not_sent, repr(error)


def test_a_group_goes_by_package_and_base_classes() -> None:
    class Mine(httpx.ConnectError):
        pass

    class ConnectError(Exception):
        """Same name, another package."""

    assert isinstance(Mine("x"), (KeyError, NOT_SENT_HTTPX))
    assert issubclass(Mine, NOT_SENT_HTTPX)
    assert not isinstance(ConnectError("x"), NOT_SENT_HTTPX)
    assert not issubclass(Exception, NOT_SENT_HTTPX)
    assert not isinstance("httpx.ConnectError", NOT_SENT)


def test_a_group_is_an_exception_class_that_nobody_can_raise() -> None:
    assert issubclass(NOT_SENT_HTTPX, Exception)
    assert issubclass(NOT_SENT_HTTPX, NOT_SENT_HTTPX)
    with pytest.raises(TypeError, match="NOT_SENT_HTTPX is a group"):
        raise NOT_SENT_HTTPX("no")
    with pytest.raises(ZeroDivisionError):
        try:
            1 / 0  # noqa: B018 - raises
        except NOT_SENT_HTTPX:
            pytest.fail("caught by a group it is not in")


def test_contracts_and_groups_load_no_client_library() -> None:
    script = (
        "import sys, effectlog.destinations;"
        "from effectlog.clients import failures, stripe, smtp;"
        "print(sorted({'httpx', 'requests', 'aiohttp', 'stripe', 'botocore'} & set(sys.modules)))"
    )
    loaded = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert loaded.stdout.strip() == "[]"
