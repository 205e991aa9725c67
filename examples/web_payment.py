"""A payment endpoint in FastAPI that takes an Idempotency-Key, and charges through Stripe's own SDK.

    python examples/web_payment.py

Server A is killed right after Stripe accepted a charge. The client repeats its request, and server B takes
over: two requests, one charge. A declined card is final and waits for nobody: it is a 402 in every repeat.
The local Stripe server is that of ``payment_stripe.py``.
"""

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import cache
from http.server import ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any

import httpx
import stripe
from fastapi import Depends, FastAPI, HTTPException
from fastapi.security import APIKeyHeader
from pydantic import BaseModel

from effectlog import EffectLog, durable_task, effect
from effectlog.clients.failures import NOT_SENT_STRIPE
from effectlog.clients.stripe import request_options
from effectlog.destinations import STRIPE
from effectlog.web import IdempotencyKey, answer_errors

stripe.max_network_retries = 0  # effectlog does the retrying, and counts it


class Order(BaseModel):
    cents: int
    card: str


class Receipt(BaseModel):
    payment: str


@cache
def client() -> stripe.StripeClient:
    return stripe.StripeClient("sk_test_local", base_addresses={"api": os.environ["STRIPE_URL"]})


@effect(
    key="charge",
    destination=STRIPE,
    final=(stripe.CardError, stripe.InvalidRequestError),  # Stripe said no, and would say so again.
    not_applied=(NOT_SENT_STRIPE, stripe.RateLimitError),  # Stripe did nothing, so the request is retried.
    # Any other error, such as a timeout or a 500, leaves a doubt. The request is resent with the same key.
)
def charge(cents: int, card: str) -> str:
    intent = client().v1.payment_intents.create(
        {"amount": cents, "currency": "eur", "payment_method": card, "confirm": True}, request_options()
    )
    if os.environ.get("DIES_HERE"):
        os.kill(os.getpid(), signal.SIGKILL)
    return intent.id


@durable_task
def fulfil(order: Order) -> Receipt:
    return Receipt(payment=charge(order.cents, order.card))


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    client()  # Not made by the effect: whatever it does beside its request makes a doubt more likely.
    async with EffectLog(os.environ["SHOP_STORE"]) as log, log.worker(drain=8):
        yield


def customer(token: Annotated[str, Depends(APIKeyHeader(name="Api-Key"))]) -> str:
    """Return the customer's id, which stays the same when the token is replaced."""
    if (found := {"anns-token": "ann", "bobs-token": "bob"}.get(token)) is None:
        raise HTTPException(401)
    return found


app = FastAPI(lifespan=lifespan)
answer_errors(app, final={stripe.CardError: 402, stripe.InvalidRequestError: 400})


@app.post("/payments")
def pay(order: Order, key: Annotated[str, IdempotencyKey(scope=customer)]) -> Receipt:
    return fulfil.once(key, order)  # Stripe's client blocks, so the task and the endpoint are plain 'def'.


# --- two servers, a client and Stripe ---------------------------------------------------------------------


@contextmanager
def server(**environment: str) -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url, number = f"http://127.0.0.1:{listener.getsockname()[1]}/payments", listener.fileno()
        command = [sys.executable, "-m", "uvicorn", "web_payment:app", f"--fd={number}", "--log-level=error"]
        command += ["--app-dir", str(Path(__file__).parent)]
        process = subprocess.Popen(command, env=os.environ | environment, pass_fds=[number])
    with process:
        try:
            yield url
        finally:
            process.terminate()


def post(url: str, key: str, cents: int, card: str = "pm_card_visa", token: str = "anns-token") -> str:
    """Send the request as a client should: again with the same key, for as long as it is under way."""
    headers, order = {"Idempotency-Key": key, "Api-Key": token}, {"cents": cents, "card": card}
    while (answer := httpx.post(url, json=order, headers=headers, timeout=30)).headers.get("Retry-After"):
        time.sleep(int(answer.headers["Retry-After"]))
    return f"{answer.status_code} {answer.json().get('payment') or answer.json()['detail']}"


def main(store: str) -> None:
    from payment_stripe import Stripe, charges, requests  # noqa: PLC0415 - the servers don't need it

    class StrictStripe(Stripe):
        def pay(self, params: dict[str, str]) -> tuple[int, dict[str, Any]]:
            if int(params["amount"]) < 50:  # noqa: PLR2004
                return 400, {"error": {"type": "invalid_request_error", "message": "Amount is too small."}}
            return super().pay(params)

    provider = ThreadingHTTPServer(("127.0.0.1", 0), StrictStripe)
    threading.Thread(target=provider.serve_forever, daemon=True).start()
    os.environ |= {"STRIPE_URL": f"http://127.0.0.1:{provider.server_port}", "SHOP_STORE": store}
    with server(DIES_HERE="1") as url:
        try:
            post(url, "A-42", 1999)
        except httpx.TransportError:
            print(
                f"server A was killed after Stripe accepted: {len(requests)} request, {len(charges)} charge"
            )
    with server() as url:
        print("the repeat, at server B:", post(url, "A-42", 1999))
        print("once more:", post(url, "A-42", 1999))
        print(f"Stripe saw {len(requests)} requests and made {len(charges)} charge")
        print("another amount:", post(url, "A-42", 2999))
        print("another customer with that key:", post(url, "A-42", 1999, token="bobs-token"))
        print("a declined card:", post(url, "B-7", 500, "pm_card_visa_chargeDeclined"))
        print("its repeat:", post(url, "B-7", 500, "pm_card_visa_chargeDeclined"))
        print("an invalid amount:", post(url, "C-1", 5))
        print(f"Stripe saw {len(requests)} requests and made {len(charges)} charges")
    provider.shutdown()
    provider.server_close()


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        main(f"{folder}/payments.db")
