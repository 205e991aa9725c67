"""Danger: an outage at Mollie calls a person, or a payment whose answer was lost counts as not sent."""

from __future__ import annotations

import ssl
import uuid
from contextlib import suppress
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest
from mollie.api.client import Client
from mollie.api.error import RequestError
from support import peers
from support.own_log import log
from urllib3.connection import HTTPConnection

from effectlog import EffectLog, Retry, RunFailed, RunHeld, RunRecord, durable_task, effect, operation_id
from effectlog.clients.failures import NOT_SENT
from effectlog.destinations import MOLLIE

__all__ = ["log"]
AT_ONCE = replace(MOLLIE, settle=0)


def create_payment(url: str, *, timeout: Any = 30, retry: int = 3, **options: Any) -> str:
    client = Client(url, timeout=timeout, retry=retry)
    client.set_api_key("test_key")
    with suppress(RequestError):  # This makes the session, and sends nothing.
        client.perform_http_call("POST", "payments", {"not JSON": object()})
    with client._client as session:
        session.trust_env = False
        session.mount("http://", session.adapters["https://"])  # The SDK retries only over HTTPS.
        return str(client.payments.create({"description": "A-42"}, **options).id)


def error_of(port: int, **options: Any) -> RequestError:
    with pytest.raises(RequestError) as caught:
        create_payment(f"http://127.0.0.1:{port}", **options)
    return caught.value


def then_fails(connection: HTTPConnection) -> None:
    with suppress(OSError):
        connection.sock.recv(1)  # The server has stopped listening by the time it hangs up.
    raise ssl.SSLError("bad record mac")


async def pay_at(log: EffectLog, *urls: str) -> RunRecord:
    """Follow the manual, with one attempt at each address."""
    left = list(urls)

    @durable_task(key="one", name=uuid.uuid4().hex, retry=Retry(max_attempts=len(urls), delay=0))
    @effect(key="payment", name=uuid.uuid4().hex, destination=AT_ONCE, not_applied=NOT_SENT)
    def pay() -> str:
        return create_payment(left.pop(0), retry=1, idempotency_key=operation_id())

    with suppress(RunFailed, RunHeld):
        await log.run(pay)
    (run,) = await log.list_runs(task=pay)
    return run


@pytest.mark.parametrize("retry", [0, 1])
def test_a_refused_connection_is_not_sent(retry: int) -> None:
    with peers.refusing() as port:
        assert isinstance(error_of(port, retry=retry), NOT_SENT)


def test_a_read_timeout_or_a_reset_may_have_been_sent() -> None:
    with peers.silent() as port:
        assert not isinstance(error_of(port, timeout=(30, 0.05)), NOT_SENT)
    with peers.resetting() as port:
        assert not isinstance(error_of(port), NOT_SENT)


def test_the_sdk_does_not_resend_after_a_disconnect() -> None:
    with peers.scripted(None, None) as (url, received):
        assert not isinstance(error_of(int(url.rpartition(":")[2])), NOT_SENT)
    assert len(received) == 1


def test_a_refused_connection_after_a_redirect_may_have_been_sent() -> None:
    with (
        peers.refusing() as port,
        peers.answering(307, {}, {"Location": f"http://127.0.0.1:{port}"}) as (url, received),
    ):
        assert not isinstance(error_of(int(url.rpartition(":")[2]), retry=1), NOT_SENT)
    assert len(received) == 1


def test_a_refused_connection_in_the_sdks_own_resend_may_have_been_sent() -> None:
    """Its retries take a TLS error in the response for a reason to resend."""
    with peers.vanishing() as port, patch.object(HTTPConnection, "getresponse", then_fails):
        error = error_of(port, retry=1)
    assert "Connection refused" in str(error) or "actively refused" in str(error)
    assert not isinstance(error, NOT_SENT)


def test_the_sdk_invents_a_key_for_each_call() -> None:
    with peers.answering(201, {"id": "tr_1"}) as (url, received):
        create_payment(url)
        create_payment(url)
    assert len({headers["Idempotency-Key"] for headers in received}) == 2


async def test_an_outage_leaves_no_doubt(log: EffectLog) -> None:
    with peers.refusing() as port:
        run = await pay_at(log, f"http://127.0.0.1:{port}")
    assert (run.state, run.effects[0].in_doubt) == ("failed", False)


async def test_a_lost_answer_is_resent_once_with_the_same_key(log: EffectLog) -> None:
    with peers.hanging_up() as (port, lost), peers.answering(201, {"id": "tr_1"}) as (url, received):
        run = await pay_at(log, f"http://127.0.0.1:{port}", url)
    key = run.effects[0].operation_id
    assert (run.result, [headers["Idempotency-Key"] for headers in received]) == ("tr_1", [key])
    assert [f"Idempotency-Key: {key}".encode() in request for request in lost] == [True]
