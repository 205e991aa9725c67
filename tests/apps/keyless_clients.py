"""One write by each real client, without an idempotency key.

``keyless_clients.py STORE CLIENT PORT`` makes it as an effect of one keyed run.
"""

from __future__ import annotations

import smtplib
import sys
from contextlib import closing
from email.message import EmailMessage
from typing import Any

from effectlog import EffectLog, durable_task, effect
from effectlog.clients.smtp import stamp


def _url(port: int, order: str) -> str:
    return f"http://127.0.0.1:{port}/{order}"


def by_httpx(port: int, order: str, timeout: float) -> None:
    import httpx

    httpx.post(_url(port, order), timeout=timeout, verify=False, trust_env=False).raise_for_status()


async def by_async_httpx(port: int, order: str, timeout: float) -> None:
    import httpx

    limits = httpx.Timeout(20, read=timeout)
    async with httpx.AsyncClient(timeout=limits, verify=False, trust_env=False) as client:
        (await client.post(_url(port, order))).raise_for_status()


def by_requests(port: int, order: str, timeout: float) -> None:
    import requests

    with requests.Session() as session:
        session.trust_env = False
        session.post(_url(port, order), timeout=(20, timeout)).raise_for_status()


async def by_aiohttp(port: int, order: str, timeout: float) -> None:
    import aiohttp

    limits = aiohttp.ClientTimeout(sock_read=timeout)
    async with aiohttp.request("POST", _url(port, order), timeout=limits, raise_for_status=True) as response:
        await response.read()


def _stripe(port: int, sender: Any) -> Any:
    import stripe

    return stripe.StripeClient("sk_test_x", base_addresses={"api": _url(port, "")[:-1]}, http_client=sender)


def by_stripe(port: int, order: str, timeout: float) -> None:
    import stripe

    with closing(stripe.RequestsClient(timeout=(20, timeout))) as sender:
        _stripe(port, sender).raw_request("post", f"/{order}", max_network_retries=0)


async def by_async_stripe(port: int, order: str, timeout: float) -> None:
    import aiohttp
    import stripe

    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(sock_read=timeout)) as session:
        sender = stripe.AIOHTTPClient(timeout=session.timeout, session=session)
        await _stripe(port, sender).raw_request_async("post", f"/{order}", max_network_retries=0)


def _mail(order: str) -> EmailMessage:
    mail = EmailMessage()
    mail["From"], mail["To"] = "shop@example.com", f"{order}@example.com"
    return stamp(mail)


def by_smtplib(port: int, order: str, timeout: float) -> None:
    with closing(smtplib.SMTP("127.0.0.1", port, "localhost", 20)) as server:
        server.ehlo()
        server.sock.settimeout(timeout)
        server.send_message(_mail(order))


async def by_aiosmtplib(port: int, order: str, timeout: float) -> None:
    import aiosmtplib

    server = aiosmtplib.SMTP(hostname="127.0.0.1", port=port, local_hostname="localhost", timeout=20)
    with closing(server):
        await server.connect()
        await server.send_message(_mail(order), timeout=timeout)


CLIENTS = {name.removeprefix("by_"): client for name, client in globals().items() if name.startswith("by_")}

if __name__ == "__main__":
    store, client, port = sys.argv[1:]
    pay = durable_task(key="{order}")(effect(key="charge")(CLIENTS[client]))
    with EffectLog(store, lease=1) as log:
        log.sync.run(pay, int(port), "order", 20)
