"""Run ``web_shop.py``: two clicks make one order, and a webhook resolves a payment whose answer was lost."""

import hashlib
import hmac
import json
import os
import secrets
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import TemporaryDirectory

import httpx
import uvicorn
from fastapi import FastAPI

from effectlog.testing.destinations import CountingDestination


def announce(shop: httpx.Client, event: dict[str, str]) -> int:
    """Call the webhook as the provider would, and return the status."""
    body = json.dumps(event).encode()
    signature = hmac.new(os.environ["WEBHOOK_SECRET"].encode(), body, hashlib.sha256).hexdigest()
    return shop.post("/webhooks/payments", content=body, headers={"Signature": signature}).status_code


def play(shop: httpx.Client, provider: CountingDestination) -> None:
    for click in ("first", "second"):
        print(click, "click:", shop.post("/orders/A-1?cents=500").json())
    print("A-1 is", shop.get("/orders/A-1").json())

    provider.lose_next_answer()
    shop.post("/orders/B-2?cents=700")
    print("B-2, whose answer is lost, is", shop.get("/orders/B-2").json())

    (payment,) = provider.effects_for("B-2")
    event = {"id": "evt_1", "payment": f"effect-{payment.id}", "reference": payment.body["reference"]}
    print(f"the provider's webhook: {announce(shop, event)}")
    print("B-2 is", shop.get("/orders/B-2").json())
    print(f"the webhook once more: {announce(shop, event)}")
    print(f"requests: {len(provider.requests())}, payments: {len(provider.effects())}")


@contextmanager
def serving(app: FastAPI | str) -> Iterator[httpx.Client]:
    """Serve the shop on a free local port, and yield a client for it."""
    server = uvicorn.Server(uvicorn.Config(app, log_level="error"))
    with socket.create_server(("127.0.0.1", 0)) as listener:  # Queues requests until the server has started.
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            with httpx.Client(base_url=url, timeout=60) as client:
                yield client
        finally:
            server.should_exit = True
            thread.join()


if __name__ == "__main__":
    # Stands for the provider: it ignores keys, so every request is a payment.
    with TemporaryDirectory() as folder, CountingDestination("blind") as provider:
        os.environ |= {"SHOP_STORE": f"{folder}/shop.db", "PAYMENTS_URL": provider.url}
        os.environ["WEBHOOK_SECRET"] = secrets.token_hex(32)
        with serving("web_shop:app") as shop:
            play(shop, provider)
