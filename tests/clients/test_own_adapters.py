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

from effectlog import EffectConflict, EffectLogWarning
from effectlog._base.contract import EXAMPLE_OPERATION_ID as KEY
from effectlog._core.context import Request, place
from effectlog.clients.failures import NOT_SENT
from effectlog.clients.requests import EffectKeyAdapter, carry_key
from effectlog.destinations import MAILGUN, STRIPE
from effectlog.store.rows import RequestClock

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


@pytest.mark.parametrize("way", ["send", "inner"])
def test_retries_that_cannot_be_turned_off_warn(way: str) -> None:
    own = HTTPAdapter(max_retries=RETRIES if way == "send" else 0)
    setattr(own, way, partial(own.send, timeout=5) if way == "send" else HTTPAdapter(max_retries=RETRIES))
    with pytest.warns(EffectLogWarning, match="max_retries=0") as seen:
        carry_key(session_with(own))
    assert [one.filename for one in seen] == [__file__]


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
