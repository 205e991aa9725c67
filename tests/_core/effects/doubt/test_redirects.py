"""Danger: a payment is made, the answer redirects to where nothing can be reached, and it is made again."""

import asyncio
import urllib.error
import urllib.request
from collections.abc import Callable
from typing import Any

import aiohttp
import httpx
import httpx2
import pytest
import requests
from support import peers

from effectlog import EffectLog, Retry, durable_task, effect
from effectlog.clients.failures import NOT_SENT


def by_urllib(url: str) -> None:
    try:
        urllib.request.urlopen(url, b"{}", timeout=5)
    except urllib.error.HTTPError as answered:
        answered.close()
        raise


CLIENTS: dict[str, Callable[[str], Any]] = {
    "requests": lambda url: requests.post(url, timeout=5),
    "httpx2": lambda url: httpx2.post(url, follow_redirects=True),
    "urllib": by_urllib,
}
to: dict[str, str] = {}
again = Retry(max_attempts=3, delay=0.0)


@effect(key="pay", name="redirected/pay", in_doubt="hold", not_applied=(NOT_SENT,), retry=again)
def pay(client: str) -> None:
    CLIENTS[client](to["url"])


@effect(key="pay", name="redirected/pay-async", in_doubt="hold", not_applied=(NOT_SENT,), retry=again)
async def pay_async(client: str) -> None:
    if client == "aiohttp":
        async with aiohttp.ClientSession() as session:
            await session.post(to["url"])
    else:
        async with httpx.AsyncClient(follow_redirects=True) as session:
            await session.post(to["url"])


@durable_task(name="redirected", retry=again)
async def shop(client: str) -> None:
    if client in CLIENTS:
        await asyncio.to_thread(pay, client)
    else:
        await pay_async(client)


@pytest.mark.parametrize("client", [*CLIENTS, "aiohttp", "httpx"])
async def test_a_redirect_to_a_closed_port_holds_the_run_after_one_request(
    log: EffectLog, until: Any, client: str
) -> None:
    with (
        peers.refusing() as port,
        peers.answering(303, {}, {"Location": f"http://127.0.0.1:{port}/"}) as (url, received),
    ):
        to["url"] = url
        async with log.worker():
            run = await log.enqueue(shop, client)
            record = await until(run, "held", "failed", "succeeded")
    assert (record.state, len(received)) == ("held", 1)


@pytest.mark.parametrize("client", [*CLIENTS, "aiohttp", "httpx"])
async def test_a_refused_connection_is_retried_and_leaves_no_doubt(
    log: EffectLog, until: Any, client: str
) -> None:
    with peers.refusing() as port:
        to["url"] = f"http://127.0.0.1:{port}"
        async with log.worker():
            run = await log.enqueue(shop, client)
            record = await until(run, "held", "failed", "succeeded")
    assert (record.state, record.effects[0].requests) == ("failed", 9)
    assert not record.effects[0].in_doubt
