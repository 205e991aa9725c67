"""``carry_key`` keeps a session's adapters, and still sends one request under one key."""

from __future__ import annotations

import io
import pickle
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest import mock

import pytest
import requests
from requests.adapters import BaseAdapter, HTTPAdapter, Retry
from support import peers
from support.executing import executed
from support.own_log import log
from support.providers import task

from effectlog import EffectConflict, EffectLog, NotApplied, effect
from effectlog._base.contract import EXAMPLE_OPERATION_ID as KEY
from effectlog._core.context import Request, place
from effectlog.clients.failures import NOT_SENT
from effectlog.clients.requests import EffectKeyAdapter, carry_key
from effectlog.destinations import IDEMPOTENT, MAILGUN, STRIPE
from effectlog.store.rows import RequestClock

__all__ = ["log"]

RETRIES = Retry(2, allowed_methods=None, status_forcelist=[503], raise_on_status=False)


class Filters(HTTPAdapter):
    sent = 0

    def send(self, request: Any, **options: Any) -> Any:
        if request.url.endswith("/private"):
            raise PermissionError(request.url)
        self.sent += 1
        return super().send(request, **options)


class Delegates(BaseAdapter):
    def __init__(self) -> None:
        inner = Filters()
        self.send, self.close = inner.send, inner.close


class FiltersWithKey(Filters, EffectKeyAdapter):
    pass


@contextmanager
def in_effect(destination: Any = STRIPE) -> Iterator[None]:
    token = place.set(Request(None, "pay", destination, RequestClock(0.0, boot=1.0, boot_id="a boot"), KEY))
    try:
        yield
    finally:
        place.reset(token)


def session_with(adapter: BaseAdapter, prefix: str = "http://") -> requests.Session:
    session = requests.Session()
    session.mount(prefix, adapter)
    return session


@pytest.mark.parametrize("prefix", ["http://", "http://127.0.0.1"])
@pytest.mark.parametrize("kind", [Filters, Delegates, FiltersWithKey])
def test_an_adapter_keeps_its_filter_and_gains_the_key_and_its_check(kind: Any, prefix: str) -> None:
    with peers.answering(200, {}) as (url, received), carry_key(session_with(kind(), prefix)) as session:
        with in_effect(), pytest.raises(PermissionError):
            session.post(f"{url}/private")
        with in_effect():
            session.post(url, data=io.BytesIO(b"one"))
            session.post(url, data=b"one")
            with pytest.raises(EffectConflict):
                session.post(url, data=b"two")
    assert [headers["Idempotency-Key"] for headers in received] == [KEY, KEY]


def test_the_pool_keeps_its_size_and_tls_context_and_closes_with_the_session() -> None:
    own, context = HTTPAdapter(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    own.init_poolmanager(1, 37, ssl_context=context)
    with peers.refusing() as port, carry_key(session_with(own, "https://")) as session, in_effect():
        with pytest.raises(requests.ConnectionError) as raised:
            session.post(f"https://127.0.0.1:{port}")
        pool = raised.value.args[0].pool
        assert (pool.pool.maxsize, pool.conn_kw["ssl_context"]) == (37, context)
        assert isinstance(raised.value, NOT_SENT)
    assert not own.poolmanager.pools


@pytest.mark.parametrize("destination", [STRIPE, MAILGUN, None])
def test_an_adapter_retries_only_outside_effects(destination: Any) -> None:
    own = Filters(max_retries=RETRIES)
    with peers.answering(503, {}) as (url, received), carry_key(session_with(own)) as session:
        with in_effect(destination):
            session.post(url)
        assert len(received) == own.sent == 1
        session.post(url)
        assert len(received) == 4


def test_another_session_with_the_same_adapter_is_unchanged() -> None:
    own = HTTPAdapter(max_retries=RETRIES)
    with peers.answering(503, {}) as (url, received), carry_key(session_with(own)) as session, in_effect():
        session.post(url)
        session_with(own).post(url)
    assert [headers["Idempotency-Key"] for headers in received] == [KEY, None, None, None]


def test_a_later_setting_reaches_the_adapter() -> None:
    own = HTTPAdapter()
    mounted = carry_key(session_with(own)).adapters["http://"]
    mounted.max_retries = RETRIES
    assert isinstance(mounted, EffectKeyAdapter)
    assert own.max_retries is mounted.max_retries is RETRIES
    with mock.patch.object(mounted, "max_retries", 7):
        assert own.max_retries == 7
    assert own.max_retries is RETRIES


def with_fixed_retries(retries: Retry | int, way: str = "inner") -> requests.Session:
    own: Any = HTTPAdapter(max_retries=retries if way == "send" else 0)
    if way == "inner":
        own.inner = HTTPAdapter(max_retries=retries)
    own.send = partial(own.send, timeout=5) if way == "send" else own.inner.send
    return carry_key(session_with(own))


@pytest.mark.parametrize("way", ["send", "inner"])
@pytest.mark.parametrize(
    "options",
    [
        {"in_doubt": "hold"},
        {"destination": MAILGUN, "in_doubt": "hold"},
        {"destination": STRIPE.replace(after_5xx="unknown")},
    ],
)
async def test_retries_that_cannot_be_turned_off_are_refused_until_the_advice_is_obeyed(
    log: EffectLog, way: str, options: Any
) -> None:
    @effect(key="post", **options)
    def posts() -> None:
        with with_fixed_retries(retries, way) as session:
            session.post(url)

    retries: Retry | int = RETRIES
    sends = task(posts, "caller", key="post")
    with peers.answering(200, {}) as (url, received):
        record = await executed(log, sends)
        error = record.effects[0].error
        assert (error.type, received) == ("effectlog.ConfigurationError", [])
        assert "max_retries=0" in error.message
        assert "resolve it as not applied" in error.message
        retries = 0
        await log.resolve(record.id, "post", NotApplied(), by="ann")
        await log.run(sends)
    assert len(received) == 1


@pytest.mark.parametrize(
    ("options", "method", "retries"),
    [
        ({"destination": STRIPE}, "POST", RETRIES),
        ({"destination": IDEMPOTENT}, "PUT", RETRIES),
        ({"destination": MAILGUN, "in_doubt": "resend"}, "POST", RETRIES),
        ({"in_doubt": "resend", "own_key": True}, "POST", RETRIES),
        ({"in_doubt": "hold"}, "GET", RETRIES),
        ({"in_doubt": "hold"}, "POST", Retry(2, other=0)),
        ({"in_doubt": "hold"}, "PUT", Retry(2, read=False, status=0, other=0)),
    ],
)
async def test_retries_that_break_no_policy_are_not_refused(
    log: EffectLog, options: Any, method: str, retries: Retry
) -> None:
    with peers.answering(200, {}) as (url, _), with_fixed_retries(retries) as session:
        sends = effect(key="post", name="post", **options)(lambda: session.request(method, url).status_code)
        assert (await executed(log, task(lambda: [sends()]))).state == "succeeded"
        assert session.post(url).ok


def test_a_spy_on_the_mounted_adapter_is_called_once() -> None:
    with peers.answering(200, {}) as (url, _), carry_key(requests.Session()) as session:
        mounted = session.get_adapter(url)
        with mock.patch.object(mounted, "send", wraps=mounted.send) as spy:
            session.post(url)
        session.post(url)
    assert spy.call_count == 1


def test_a_second_call_replaces_the_header_and_a_pickled_session_keeps_it() -> None:
    twice = carry_key(carry_key(session_with(Filters()), default_header="Old"), default_header="New")
    with peers.answering(200, {}) as (url, received), pickle.loads(pickle.dumps(twice)) as session:
        with in_effect(None):
            session.post(url)
        assert (received[0]["Old"], received[0]["New"], session.get_adapter(url).sent) == (None, KEY, 1)


def test_the_second_request_of_a_digest_login_is_checked() -> None:
    class Challenges(HTTPAdapter):
        def build_response(self, request: Any, raw: Any) -> Any:
            raw.status = 200 if "Authorization" in request.headers else 401
            return super().build_response(request, raw)

    server = peers.answering(200, {}, {"WWW-Authenticate": 'Digest realm="r", nonce="n"'})
    with server as (url, _), carry_key(session_with(Challenges())) as session, in_effect():
        assert session.post(url, data=b"one", auth=requests.auth.HTTPDigestAuth("ann", "pw")).history
        with pytest.raises(EffectConflict):
            session.post(url, data=b"two")
