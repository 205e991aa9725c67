"""A web shop in FastAPI: a worker in its lifespan, a webhook that settles doubts, and a desk for people.

    PAYMENTS_URL=… WEBHOOK_SECRET=… DESK_PASSWORD=… uvicorn --app-dir examples web_shop:app

``web_shop_story.py`` plays a day of it. The payment provider takes no idempotency key: where its answer is
lost, the order is held and nobody charges twice. The provider's webhook then says that the payment went
through, or somebody at the desk does (``/desk``), and the order goes on.
"""

import hashlib
import hmac
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx
from fastapi import FastAPI, HTTPException, Request, Response
from fastapi.security import HTTPBasic
from pydantic import BaseModel

from effectlog import Applied, Destination, EffectLog, NotInDoubt, durable_task, effect, operation_id
from effectlog.clients.failures import NOT_SENT_HTTPX
from effectlog.ui import asgi

PROVIDER = Destination("corner-bank", on_repeat="ignores", look_up="its webhooks name our reference")


@effect(key="charge:{order}", destination=PROVIDER, in_doubt="hold", not_applied=(NOT_SENT_HTTPX,))
async def charge(order: str, cents: int) -> str:
    # The webhook brings the reference back, which is how it finds the payment.
    payment = {"operation": order, "cents": cents, "reference": operation_id()}
    answer = await app.state.payments.post(os.environ["PAYMENTS_URL"], json=payment)
    answer.raise_for_status()
    payment_id: str = answer.json()["id"]
    return payment_id


@durable_task
async def fulfil(order: str, cents: int) -> dict[str, str]:
    return {"order": order, "payment": await charge(order, cents)}


log = EffectLog(os.environ.get("SHOP_STORE", "shop.db"))


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with (
        # Not made by the effect: whatever it does beside its request makes a doubt more likely.
        httpx.AsyncClient() as app.state.payments,
        log,
        log.worker(concurrency=50, drain=20),
    ):
        yield  # On shutdown orders under way are finished; what takes longer than 20 s is released.


async def clerk(request: Request, action: str, name: str) -> str | None:
    """Who is at the desk: asked for every page and every decision. An auditor only looks."""
    login = await HTTPBasic()(request)  # The browser asks for a name and a password.
    password = os.environ["DESK_PASSWORD"].encode()
    if login is None or not secrets.compare_digest(login.password.encode(), password):
        raise HTTPException(401, "That is not the desk's password.", {"WWW-Authenticate": "Basic"})
    return login.username if action == "look" or login.username != "auditor" else None


app = FastAPI(lifespan=lifespan)
app.mount("/desk", asgi(log, authorize=clerk))


class Order(BaseModel):
    order: str
    cents: int


@app.post("/orders", status_code=202)
async def place_order(order: Order) -> dict[str, Any]:
    task = fulfil.with_options(idempotency_key=f"order:{order.order}")  # Two clicks are one order.
    run = await log.enqueue(task, order.order, order.cents)
    return {"run": run.id, "new": run.created}


@app.get("/orders/{run_id}")
async def show_order(run_id: str) -> dict[str, Any]:
    record = await (await log.get_run(run_id)).record()
    return {"state": record.state, "result": record.result}


class Event(BaseModel):
    id: str
    reference: str
    order: str
    payment: str


def signature(body: bytes) -> str:
    """What the provider sends in its ``Signature`` header, made with a secret that it shares with the
    shop."""
    secret = os.environ["WEBHOOK_SECRET"].encode()
    return hmac.new(secret, body, hashlib.sha256).hexdigest()


@app.post("/webhooks/payments", status_code=204)
async def payment_happened(request: Request) -> Response:
    """What the provider calls after a payment.

    Whoever can call it decides about money: the signature comes first.
    """
    body = await request.body()
    # As bytes: texts that are not ASCII can't be compared, and anybody can send one.
    if not hmac.compare_digest(signature(body).encode(), request.headers.get("signature", "").encode()):
        return Response(status_code=401)
    event = Event.model_validate_json(body)
    answer, evidence = Applied(event.payment), f"webhook {event.id}"
    try:
        await log.resolve(operation_id=event.reference, answer=answer, by="webhook", evidence=evidence)
    except NotInDoubt as known:
        # The usual case: the charge's own answer was there first. While that is still awaited the provider
        # should say it again later, because the answer may yet be lost.
        return Response(status_code=409 if known.reason == "being executed" else 204)
    return Response(status_code=204)
