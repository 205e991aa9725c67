"""The page's idempotent endpoint without FastAPI. Tests copy this text, and don't import it."""

from contextlib import asynccontextmanager

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse
from starlette.routing import Route

from effectlog import Destination, EffectLog, durable_task, effect, operation_id
from effectlog.web import IdempotencyKey, answer_errors

BANK = Destination("bank", key_field="Idempotency-Key", retention=24 * 3600)


@durable_task(name="charge", retry="patient")
@effect(key="charge", destination=BANK)
async def charge(cents: int) -> str:
    return operation_id()  # Send this to the bank.


@asynccontextmanager
async def lifespan(app):
    async with EffectLog("shop.db") as log, log.worker(drain=8):
        yield


def customer(request):
    if not request.headers.get("X-Customer"):  # Use your login here.
        raise HTTPException(401)
    return request.headers["X-Customer"]


payment_key = IdempotencyKey(scope=customer)


async def pay(request):
    key, order = await payment_key(request), await request.json()
    return JSONResponse(await charge.once(key, order["cents"]))


app = Starlette(routes=[Route("/payments", pay, methods=["POST"])], lifespan=lifespan)
answer_errors(app)
