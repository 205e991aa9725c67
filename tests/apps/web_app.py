"""A payment endpoint in plain Starlette, in a process where FastAPI can't be imported. It has no worker."""

# ruff: noqa: E402

import asyncio
import os
import sys
from contextlib import asynccontextmanager

sys.modules["fastapi"] = None

from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from effectlog import EffectLog, Retry, durable_task, effect, operation_id
from effectlog.testing.destinations import KINDS, send
from effectlog.web import IdempotencyKey, answer_errors


@effect(key="{step}", destination=KINDS["replay"].contract)
async def request_of(step: str, order: str) -> str:
    payload = {"operation": f"{step}:{order}"}
    return (await asyncio.to_thread(send, os.environ["DESTINATION"], payload, key=operation_id()))["id"]


@durable_task(retry=Retry(max_crashes=100))
async def fulfil(order: str) -> list[str]:
    return [await request_of("charge", order), await request_of("mail", order)]


@asynccontextmanager
async def lifespan(app):
    async with EffectLog(os.environ["STORE"]):
        yield


payment_key = IdempotencyKey(scope=lambda request: request.headers["X-Customer"])


async def pay(request):
    return JSONResponse(await fulfil.once(await payment_key(request), (await request.json())["order"]))


app = Starlette(routes=[Route("/payments", pay, methods=["POST"])], lifespan=lifespan)
answer_errors(app)
