"""One POST by each real client. Each raises for an error status, as its users would."""

from __future__ import annotations

import asyncio
import socket
import ssl
import urllib.error
import urllib.request
import xmlrpc.client
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any
from unittest.mock import patch

import aiohttp
import aiohttp_retry
import botocore.session
import httplib2
import httpx
import pytest
import requests
import sendgrid
import stripe
import tenacity
import twilio.rest
import urllib3
from botocore.config import Config
from twilio.http.http_client import TwilioHttpClient


@dataclass(frozen=True)
class Call:
    url: str
    proxy: str | None = None
    tries: int = 1
    """For the clients that repeat by themselves."""
    timeout: float = 20
    to_connect: float = 20
    """For async clients, whose connect would time out if their loop stood still."""
    trusted: str | None = None
    """The file of a certificate authority."""

    @property
    def tls(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if self.trusted:
            context.load_verify_locations(self.trusted)
        return context

    @property
    def proxies(self) -> dict[str, str]:
        return dict.fromkeys(("http", "https"), self.proxy) if self.proxy else {}

    @property
    def retry(self) -> Any:
        return (
            urllib3.Retry(self.tries - 1, allowed_methods=None, status_forcelist=[500])
            if self.tries > 1
            else 0
        )


def at(port: int, scheme: str = "http", **options: Any) -> Call:
    return Call(f"{scheme}://127.0.0.1:{port}", **options)


def raised(function: Callable[..., Any], *args: Any) -> BaseException:
    """What the call raises; its failure to raise is a failure of the test."""
    with pytest.raises(Exception) as caught:
        function(*args)
    return caught.value


def stay_local(monkeypatch: pytest.MonkeyPatch) -> None:
    """No name resolves and no proxy of the environment is used, so no packet leaves the machine."""
    real = socket.getaddrinfo

    def resolve(host: Any, port: Any, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0) -> Any:  # noqa: A002 - its name in socket
        return real(host, port, family, type, proto, flags | socket.AI_NUMERICHOST)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr("aiohttp.connector.DefaultResolver", aiohttp.ThreadedResolver)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


def by_httpx(call: Call, library: Any = httpx) -> None:
    with library.Client(
        proxy=call.proxy, timeout=call.timeout, verify=call.tls, follow_redirects=True
    ) as client:
        client.post(call.url, json={}).raise_for_status()


def by_async_httpx(call: Call, library: Any = httpx) -> None:
    async def post() -> None:
        options = {"timeout": library.Timeout(call.to_connect, read=call.timeout), "follow_redirects": True}
        async with library.AsyncClient(proxy=call.proxy, verify=call.tls, **options) as client:
            (await client.post(call.url, json={})).raise_for_status()

    asyncio.run(post())


def session_for(call: Call) -> requests.Session:
    session = requests.Session()
    session.trust_env, session.proxies, session.verify = False, call.proxies, call.trusted or True
    for scheme in ("http://", "https://"):
        session.mount(scheme, requests.adapters.HTTPAdapter(max_retries=call.retry))
    return session


def by_requests(call: Call) -> None:
    with session_for(call) as session:
        session.post(call.url, json={}, timeout=call.timeout).raise_for_status()


def by_urllib3(call: Call) -> None:
    """It has no error for a status."""
    manager = partial(urllib3.ProxyManager, call.proxy) if call.proxy else urllib3.PoolManager
    retries = call.retry or urllib3.Retry(connect=0, read=0, other=0)
    with manager(ssl_context=call.tls) as pool:
        pool.request("POST", call.url, json={}, timeout=call.timeout, retries=retries)


def aiohttp_session(call: Call) -> aiohttp.ClientSession:
    timeout = aiohttp.ClientTimeout(sock_connect=call.to_connect, sock_read=call.timeout)
    return aiohttp.ClientSession(timeout=timeout, connector=aiohttp.TCPConnector(ssl=call.tls))


def by_aiohttp(call: Call) -> None:
    async def request() -> None:
        method = "PUT" if call.tries > 1 else "POST"  # aiohttp repeats a PUT without being asked.
        async with (
            aiohttp_session(call) as session,
            session.request(method, call.url, json={}, proxy=call.proxy) as response,
        ):
            response.raise_for_status()
            await response.read()

    asyncio.run(request())


def opener_for(call: Call) -> urllib.request.OpenerDirector:
    handlers = urllib.request.ProxyHandler(call.proxies), urllib.request.HTTPSHandler(context=call.tls)
    return urllib.request.build_opener(*handlers)


def by_urllib(call: Call) -> None:
    try:
        with opener_for(call).open(call.url, b"{}", call.timeout) as response:
            response.read()
    except urllib.error.HTTPError as answered:
        answered.close()
        raise


_aws = cache(botocore.session.get_session)


def by_botocore(call: Call) -> None:
    _aws().set_credentials("id", "secret")
    config = Config(
        retries={"total_max_attempts": call.tries, "mode": "standard"},
        connect_timeout=call.timeout,
        read_timeout=call.timeout,
        proxies=call.proxies,
        defaults_mode="legacy",
    )
    client = _aws().create_client(
        "sesv2", "eu-west-1", endpoint_url=call.url, config=config, verify=call.trusted
    )
    with closing(client), patch("botocore.retries.standard.ExponentialBackoff.delay_amount", return_value=0):
        client.send_email(Content={"Raw": {"Data": b"x"}})


def by_stripe(call: Call, over: str = "requests") -> None:
    def client(sender: Any) -> stripe.StripeClient:
        sender._sleep_time_seconds = lambda *_: 0
        options = {"base_addresses": {"api": call.url}, "max_network_retries": call.tries - 1}
        return stripe.StripeClient("sk_test_x", http_client=sender, **options)

    async def post() -> None:
        async with aiohttp_session(call) as session:
            sender = stripe.AIOHTTPClient(timeout=session.timeout, session=session, proxy=call.proxy)
            await client(sender).raw_request_async("post", "/v1/refunds")

    with patch("stripe.ca_bundle_path", call.trusted or stripe.ca_bundle_path):
        if over == "aiohttp":
            asyncio.run(post())
            return
        kind = (
            partial(stripe.HTTPXClient, allow_sync_methods=True) if over == "httpx" else stripe.RequestsClient
        )
        with closing(kind(timeout=call.timeout, proxy=call.proxy)) as sender:
            client(sender).raw_request("post", "/v1/refunds")


def by_twilio(call: Call) -> None:
    sender = TwilioHttpClient(timeout=call.timeout)
    client = twilio.rest.Client("AC1", "token", http_client=sender, environment={"none": ""})
    client.api.base_url = call.url
    with session_for(call) as sender.session:
        client.messages.create(to="+15005550006", from_="+15005550006", body="x")


def by_sendgrid(call: Call) -> None:
    client = sendgrid.SendGridAPIClient("key", host=call.url)
    client.client.timeout = call.timeout
    with patch("urllib.request.build_opener", return_value=opener_for(call)):  # It has no option for TLS.
        client.send({"subject": "x"})


def by_xmlrpc(call: Call) -> None:
    with xmlrpc.client.ServerProxy(call.url) as server:
        server.pay(1999)


def by_httplib2(call: Call) -> None:
    with closing(httplib2.Http(timeout=call.timeout)) as client:
        client.request(call.url, "POST", "{}")


def by_tenacity(call: Call) -> None:
    tenacity.retry(stop=tenacity.stop_after_attempt(call.tries), reraise=True)(by_httpx)(call)


def by_tenacity_loop(call: Call) -> None:
    async def loop() -> None:
        async for attempt in tenacity.AsyncRetrying(
            stop=tenacity.stop_after_attempt(call.tries), reraise=True
        ):
            with attempt:
                await asyncio.to_thread(by_aiohttp, replace(call, tries=1))

    asyncio.run(loop())


def by_aiohttp_retry(call: Call) -> None:
    """What Twilio's async client uses for ``max_retries=``."""

    async def post() -> None:
        options = aiohttp_retry.ExponentialRetry(call.tries, 0, exceptions={aiohttp.ClientError})
        async with aiohttp_session(call) as session:
            await aiohttp_retry.RetryClient(session, retry_options=options, raise_for_status=True).post(
                call.url
            )

    asyncio.run(post())
