"""A FastAPI shop with a worker, a webhook that resolves doubts, and effectlog's web page behind a login.

    PAYMENTS_URL=… WEBHOOK_SECRET=… DESK_PASSWORD=… uvicorn --app-dir examples web_shop:app

The payment provider has no idempotency keys, so a lost answer holds the order. The provider's webhook or a
clerk at ``/desk`` then resolves the doubt. ``web_shop_story.py`` runs the shop against a local provider.
"""

import hashlib
import hmac
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import httpx
from fastapi import FastAPI, HTTPException, Request, Response
from fastapi.security import HTTPBasic
from pydantic import BaseModel

from effectlog import (
    Applied,
    Destination,
    EffectLog,
    IdempotencyConflict,
    NotInDoubt,
    RunCancelled,
    RunFailed,
    RunHeld,
    RunNotFound,
    durable_task,
    effect,
    operation_id,
)
from effectlog.clients.failures import NOT_SENT
from effectlog.ui import asgi

PROVIDER = Destination("corner-bank", on_repeat="ignores", look_up="its webhooks name our reference")


@durable_task(name="charge", key="order:{order}", retry="patient")  # The worker retries it for a day.
@effect(key="charge", destination=PROVIDER, in_doubt="hold", not_applied=NOT_SENT)
async def charge(order: str, cents: int) -> str:
    # The webhook brings the reference back, which is how it finds the payment.
    payment = {"operation": order, "cents": cents, "reference": operation_id()}
    answer = await app.state.payments.post(os.environ["PAYMENTS_URL"], json=payment)
    answer.raise_for_status()
    payment_id: str = answer.json()["id"]
    return payment_id


log = EffectLog(os.environ.get("SHOP_STORE", "shop.db"))


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with httpx.AsyncClient(timeout=30) as app.state.payments, log, log.worker(drain=8):
        yield


async def clerk(request: Request, action: str, name: str) -> str | None:
    """Return the user's name, or None to refuse the action. An auditor may only look."""
    login = await HTTPBasic()(request)  # The browser asks for a name and a password.
    password = os.environ["DESK_PASSWORD"].encode()
    if login is None or not secrets.compare_digest(login.password.encode(), password):
        raise HTTPException(401, "That is not the desk's password.", {"WWW-Authenticate": "Basic"})
    return login.username if action == "look" or login.username != "auditor" else None


app = FastAPI(lifespan=lifespan)
app.mount("/desk", asgi(log, authorize=clerk))


# In your application, check in both endpoints that the order belongs to the caller.
@app.post("/orders/{order}", status_code=202)
async def place_order(order: str, cents: int) -> dict[str, bool]:
    try:
        run = await log.enqueue(charge, order, cents)  # A second click finds the first run.
    except IdempotencyConflict:
        raise HTTPException(409, "This order has another amount.") from None
    return {"created": run.created}


@app.get("/orders/{order}")
async def show_order(order: str) -> dict[str, Any]:
    try:
        run = await log.find_run(charge, f"order:{order}")
    except RunNotFound:
        raise HTTPException(404) from None
    with suppress(TimeoutError, RunFailed, RunCancelled, RunHeld):  # The state reports these.
        await run.result(timeout=20)
    record = await run.record()
    return {"state": record.state, "payment": record.result}


class Event(BaseModel):
    id: str
    reference: str
    payment: str


def signature(body: bytes) -> str:
    """Return the ``Signature`` header that the provider sends with this body."""
    secret = os.environ["WEBHOOK_SECRET"].encode()
    return hmac.new(secret, body, hashlib.sha256).hexdigest()


@app.post("/webhooks/payments", status_code=204)
async def payment_happened(request: Request) -> Response:
    """Record a payment that the provider reports. Verify the signature first."""
    body = await request.body()
    # Compare bytes, because compare_digest raises for text that isn't ASCII.
    if not hmac.compare_digest(signature(body).encode(), request.headers.get("signature", "").encode()):
        return Response(status_code=401)
    event = Event.model_validate_json(body)
    answer, evidence = Applied(event.payment), f"webhook {event.id}"
    try:
        await log.resolve(operation_id=event.reference, answer=answer, by="webhook", evidence=evidence)
    except NotInDoubt as error:
        if error.reason == "being executed":  # The answer may yet be lost, so have the event delivered again.
            return Response(status_code=409)
    except RunNotFound:
        pass  # Another system made this payment, or its run was purged.
    return Response(status_code=204)
