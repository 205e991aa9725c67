"""Danger: a client's refused retry hides its applied POST, so that ``"hold"`` sends a second one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from typing import Any
from unittest.mock import patch

import aiohttp
import pytest
from support import http_clients, peers
from support.executing import executed
from support.http_clients import Call, at, raised, stay_local
from support.own_log import log
from support.providers import task

from effectlog import EffectLog, Retry, caused_by, effect
from effectlog._core.client_errors.failures import GROUPS, WRAPS_NOT_SENT, groups_of
from effectlog._core.client_errors.http_status import answers_first_write, as_proof
from effectlog._core.effects.error_fields import CAUSE, as_raised, stored_fields
from effectlog.clients.failures import NOT_SENT, http_status
from effectlog.codec import JsonCodec

__all__ = ["log"]
pytestmark = pytest.mark.slow

LOST, TOO_MANY, SENT = None, (429, "{}"), (200, "{}")
UNSENT = as_proof(caused_by(NOT_SENT), "send")


@pytest.fixture(autouse=True)
def _local(monkeypatch: pytest.MonkeyPatch) -> None:
    stay_local(monkeypatch)


def client_class(sdk: str) -> Any:
    return getattr(import_module(sdk.removeprefix("Async").lower()), sdk)


def by_stainless(sdk: str, call: Call) -> None:
    async def post() -> None:
        async with make(**options) as client:
            await client.post("/messages", cast_to=object)

    make = client_class(sdk)
    options = {"api_key": "key", "base_url": call.url, "max_retries": call.tries - 1}
    with patch.object(make, "_calculate_retry_timeout", return_value=0):
        if sdk.startswith("Async"):
            asyncio.run(post())
        else:
            with make(**options) as client:
                client.post("/messages", cast_to=object)


def retrying(tries: int) -> Any:
    async def middleware(request: Any, handler: Any) -> Any:
        for _ in range(tries - 1):
            with suppress(aiohttp.ClientError):
                return await handler(request)
        return await handler(request)

    return middleware


def by_middleware(call: Call) -> None:
    async def post() -> None:
        async with aiohttp.ClientSession(middlewares=[retrying(call.tries)]) as session:
            (await session.post(call.url, json={})).raise_for_status()

    asyncio.run(post())


def by_middleware_of_request(call: Call) -> None:
    async def post() -> None:
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            await session.post(call.url, json={}, middlewares=[retrying(call.tries)])

    asyncio.run(post())


class Api:
    """Keeps its session in an attribute, as a user's wrapper does."""

    def __init__(self, call: Call) -> None:
        asyncio.run(self.post(call))

    async def post(self, call: Call) -> None:
        self.session = aiohttp.ClientSession(middlewares=[retrying(call.tries)])
        async with self.session, self.session.post(call.url, json={}) as response:
            response.raise_for_status()


def wrapped(send: Callable[[Call], object], call: Call) -> None:
    try:
        send(call)
    except Exception as error:
        raise RuntimeError("not sent") from error


def replayed(error: BaseException) -> BaseException:
    more = {CAUSE: error.__cause__, GROUPS: groups_of(error)}
    return as_raised(stored_fields(error, JsonCodec(), 100_000, more), JsonCodec(), None)


def forms(error: BaseException) -> list[BaseException]:
    """Return the error as raised and as replayed, each also under an error of the user's."""

    def throw(inner: BaseException) -> None:
        raise RuntimeError("not sent") from inner

    both = [error, replayed(error)]
    return [*both, *(raised(throw, one) for one in both)]


SDKS = {
    name: partial(by_stainless, name)
    for sdk in ("OpenAI", "Anthropic", "Telnyx")
    for name in (sdk, f"Async{sdk}")
}
MIDDLEWARES = {"session": by_middleware, "request": by_middleware_of_request, "attribute": Api}
CLIENTS: dict[str, Any] = {**SDKS, **MIDDLEWARES, "stripe": http_clients.by_stripe}


async def under_hold(log: EffectLog, send: Callable[[Call], object], call: Call) -> tuple[str, int]:
    """Return the run's state, and how often the effect's function was called."""
    calls = []
    if send in SDKS.values():  # On a busy machine, its first import outlasts the wait for the run.
        client_class(*send.args)

    @effect(key="send", in_doubt="hold", not_applied=(NOT_SENT, caused_by(NOT_SENT), http_status(429)))
    async def sends() -> None:
        calls.append(call)
        await asyncio.to_thread(send, call)

    return (await executed(log, task(sends, Retry(max_attempts=2, delay=0)))).state, len(calls)


@pytest.mark.parametrize("name", CLIENTS)
async def test_a_refused_retry_after_a_lost_answer_holds_the_run(log: EffectLog, name: str) -> None:
    with peers.vanishing() as port:
        assert await under_hold(log, CLIENTS[name], at(port, tries=2)) == ("held", 1)


@pytest.mark.parametrize("name", CLIENTS)
async def test_a_refused_first_try_is_sent_again(log: EffectLog, name: str) -> None:
    with peers.refusing() as port:
        assert await under_hold(log, CLIENTS[name], at(port)) == ("failed", 2)


@pytest.mark.parametrize("name", [*SDKS, *MIDDLEWARES])
async def test_a_429_after_a_lost_answer_holds_the_run(log: EffectLog, name: str) -> None:
    with peers.scripted(LOST, TOO_MANY, SENT) as (url, received):
        assert await under_hold(log, CLIENTS[name], Call(url, tries=2)) == ("held", 1)
    assert len(received) == 2


@pytest.mark.parametrize("name", CLIENTS)
def test_only_a_first_try_counts_as_unsent_also_if_wrapped_or_replayed(name: str) -> None:
    with peers.vanishing() as port:
        retry, first = [raised(CLIENTS[name], at(port, tries=tries)) for tries in (2, 1)]
    assert [isinstance(one, WRAPS_NOT_SENT) for one in forms(first)] == [True] * 4
    assert [isinstance(one, (WRAPS_NOT_SENT, NOT_SENT, UNSENT)) for one in forms(retry)] == [False] * 4


@pytest.mark.parametrize("name", SDKS)
def test_only_a_first_429_answers_the_first_write_also_if_wrapped_or_replayed(name: str) -> None:
    with peers.scripted(TOO_MANY, LOST, TOO_MANY) as (url, _):
        first, retry = [raised(CLIENTS[name], Call(url, tries=tries)) for tries in (1, 2)]
    assert list(map(answers_first_write, forms(first) + forms(retry))) == [True] * 4 + [False] * 4


@pytest.mark.parametrize(("name", "outcome"), [("OpenAI", ("held", 1)), ("session", ("failed", 2))])
async def test_only_aiohttp_shows_that_every_try_was_refused(log: EffectLog, name: str, outcome: Any) -> None:
    with peers.refusing() as port:
        assert await under_hold(log, CLIENTS[name], at(port, tries=3)) == outcome


@contextmanager
def redirecting_to_nowhere() -> Iterator[tuple[str, list[Any]]]:
    with peers.refusing() as port, peers.answering(303, {}, {"Location": at(port).url}) as server:
        yield server


@pytest.mark.parametrize("client", ["aiohttp", "urllib", "stripe", "httpx", "requests"])
async def test_a_refused_connection_after_a_303_holds_the_run(log: EffectLog, client: str) -> None:
    send = getattr(http_clients, f"by_{client}")
    with redirecting_to_nowhere() as (url, received):
        assert await under_hold(log, send, Call(url)) == ("held", 1)
        assert len(received) == 1
        error = await asyncio.to_thread(raised, send, Call(url))
    assert not any(isinstance(one, (WRAPS_NOT_SENT, UNSENT)) for one in forms(error))


@pytest.mark.parametrize(("earlier", "outcome"), [([], ("succeeded", 2)), ([(303, "{}")], ("held", 1))])
async def test_a_429_that_an_aiohttp_session_raises_is_proof_unless_it_follows_a_303(
    log: EffectLog, earlier: Any, outcome: Any
) -> None:
    async def post(call: Call) -> None:
        async with aiohttp.ClientSession(raise_for_status=True) as session, session.post(call.url):
            pass

    with peers.scripted(*earlier, TOO_MANY, SENT) as (url, _):
        assert await under_hold(log, lambda call: asyncio.run(post(call)), Call(url)) == outcome


def test_caused_by_still_takes_a_declared_503_or_class_for_proof() -> None:
    def down(_: Call) -> None:
        raise LookupError

    with peers.answering(503, {}) as (url, _):
        error = raised(wrapped, http_clients.by_httpx, Call(url))
    assert isinstance(error, as_proof(caused_by(http_status(503)), "send"))
    assert isinstance(raised(wrapped, down, Call(url)), as_proof(caused_by(LookupError), "send"))
