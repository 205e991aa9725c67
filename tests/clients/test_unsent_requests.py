"""Danger: a request that may have arrived is taken for one that was never sent.

``test_failure_table.py`` has the failures that every client can meet.
"""

from __future__ import annotations

import asyncio
import smtplib
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from typing import Any

import aiohttp
import anyio.to_process
import httpx
import httpx2
import pytest
import requests
from botocore.exceptions import EndpointConnectionError, ReadTimeoutError
from support import http_clients, peers
from support.http_clients import Call, at, by_aiohttp, by_async_httpx, by_httpx, by_requests, raised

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
)
from effectlog.destinations import STRIPE

by_httpx2, by_async_httpx2 = partial(by_httpx, library=httpx2), partial(by_async_httpx, library=httpx2)


@pytest.fixture(autouse=True)
def _local(monkeypatch: pytest.MonkeyPatch) -> None:
    http_clients.stay_local(monkeypatch)


@pytest.mark.parametrize("client", [by_httpx, by_async_httpx2, by_requests, by_aiohttp])
def test_what_the_target_of_a_redirect_refuses_is_another_request(client: Callable[..., Any]) -> None:
    with peers.answering(401, {}) as (target, _):
        refused = raised(lambda: client(Call(target)))
        with peers.answering(303, {}, {"Location": target}) as (url, _):
            redirected = raised(lambda: client(Call(url)))
    assert STRIPE.classify(refused) is Verdict.NOT_APPLIED
    assert STRIPE.classify(redirected) is Verdict.UNKNOWN


@pytest.mark.parametrize("client", [by_httpx, by_httpx2, by_requests, by_aiohttp])
def test_an_address_that_the_destination_got_wrong_is_none_of_the_callers(client: Callable[..., Any]) -> None:
    with peers.answering(303, {}, {"Location": "http://["}) as (url, _):
        assert not isinstance(raised(lambda: client(Call(url))), NOT_SENT)
    assert isinstance(raised(lambda: client(Call("http://["))), NOT_SENT)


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
        by_httpx(at(lost))

    @effect(key="invoice", in_doubt="hold", not_applied=(NOT_SENT_HTTPX,))
    def by_invoice() -> str:
        calls.append("invoice")
        return "sent" if len(calls) > 1 else by_httpx(at(closed))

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


def test_what_aiobotocore_wraps_tells_a_refused_connection_from_a_lost_answer() -> None:
    """It raises one class for both, around the error of aiohttp or httpx."""
    for client in (by_aiohttp, by_async_httpx2):
        for peer, not_sent in ((peers.refusing, True), (peers.resetting, False)):
            with peer() as port:
                wrapped = raised(lambda port=port, client=client: client(at(port)))
            error = EndpointConnectionError(endpoint_url="http://x", error=wrapped)
            assert isinstance(error, NOT_SENT_BOTOCORE) is not_sent, repr(wrapped)


def in_a_pool(function: Callable[[Call], Any], call: Call) -> Any:
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        return pool.submit(function, call).result()


def by_anyio(function: Callable[[Call], Any], call: Call) -> Any:
    async def post() -> Any:
        return await anyio.to_process.run_sync(function, call)

    return asyncio.run(post())


@pytest.mark.parametrize("elsewhere", [in_a_pool, by_anyio])
def test_an_error_that_came_from_another_process_left_its_proof_there(elsewhere: Callable[..., Any]) -> None:
    with (
        peers.refusing() as port,
        peers.answering(307, {}, {"Location": f"http://127.0.0.1:{port}/"}) as (url, _),
    ):
        error = raised(lambda: elsewhere(by_requests, Call(url)))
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


def test_a_mocks_error_that_may_follow_the_request_proves_nothing() -> None:
    for error in (requests.ReadTimeout(), requests.exceptions.SSLError(), ReadTimeoutError(endpoint_url="x")):
        assert not isinstance(error, NOT_SENT), repr(error)


def test_a_header_that_requests_rejects_was_not_sent() -> None:
    with peers.refusing() as port:
        error = raised(lambda: requests.post(at(port).url, headers={"a": "b\nc"}, timeout=20))
    assert isinstance(error, requests.exceptions.InvalidHeader)
    assert isinstance(error, NOT_SENT)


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
        assert isinstance(raised(lambda address=address: by_httpx(Call(address))), NOT_SENT_HTTPX)
        assert isinstance(raised(lambda address=address: by_requests(Call(address))), NOT_SENT_REQUESTS)
        assert isinstance(raised(by_aiohttp, Call(address)), NOT_SENT_AIOHTTP)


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
