"""A support chat whose answers stream, can be stopped, and survive a crash or an outage of the model.

docs/guides/chat.md shows how to run it, and explains it. The endpoints have no login. Add yours, let only
your staff approve, and let the tools reach only the customer's own orders.
"""

import asyncio
import os
import pathlib
import sqlite3
import sys
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Annotated

import httpx
from fastapi import Body, Depends, FastAPI, HTTPException, Path, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import FileResponse, JSONResponse
from fastapi.sse import EventSourceResponse
from openai import AsyncOpenAI
from pydantic import PositiveInt, StrictBool, StringConstraints
from pydantic_ai import Agent, RunContext, UnexpectedModelBehavior, UsageLimitExceeded, capture_run_messages
from pydantic_ai import messages as ai
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

import effectlog
from effectlog import Destination, EffectLog, Retry, Run, current_attempt, durable_task, effect
from effectlog.agents import tool_call_key
from effectlog.agents.pydantic_ai import EffectlogDurability
from effectlog.clients.failures import NOT_SENT, http_status
from effectlog.destinations import IDEMPOTENT

log = EffectLog("runs.db", heartbeat=1)  # A stop from another server arrives with the next heartbeat.
shop = httpx.Client(base_url=os.environ["SHOP_URL"], timeout=30)
client = AsyncOpenAI(
    base_url=os.environ["MODEL_URL"], api_key=os.environ.get("MODEL_KEY", "none"), timeout=60, max_retries=0
)

# --- What the browser shows, and what the model remembers ---------------------------------------------------

# In a file of its own, a token waits for neither the disk nor the log's writes.
db = sqlite3.connect("replies.db", isolation_level=None, check_same_thread=False)
db.executescript("""
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    CREATE TABLE IF NOT EXISTS replies (run UNIQUE, chat, status, text DEFAULT '', messages DEFAULT '[]');
    CREATE INDEX IF NOT EXISTS replies_of_chat ON replies (chat);
""")
DOING = {"look_up_order": "looking up your order", "refund": "refunding"}


def save(**columns: str | bytes) -> None:
    changes = ", ".join(f"{name} = ?" for name in columns)
    db.execute(f"UPDATE replies SET {changes} WHERE run = ?", [*columns.values(), current_attempt().run_id])


async def stream(ctx: RunContext[None], events: AsyncIterable[ai.AgentStreamEvent]) -> None:
    text = ""  # A resent request begins its answer again.
    async for event in events:
        match event:
            case ai.PartStartEvent(part=ai.TextPart(content=token)):
                save(status="writing", text=(text := text + token))
            case ai.PartDeltaEvent(delta=ai.TextPartDelta(content_delta=token)):
                save(text=(text := text + token))
            case ai.FunctionToolCallEvent(part=call):
                save(status=DOING.get(call.tool_name, "thinking"))


def history(chat: str, run: str) -> list[ai.ModelMessage]:
    latest = "SELECT messages FROM replies WHERE chat = ? AND run != ? ORDER BY rowid DESC LIMIT 20"
    turns = [ai.ModelMessagesTypeAdapter.validate_json(row[0]) for row in db.execute(latest, [chat, run])]
    return [message for turn in reversed(turns) for message in ai.repair_messages(turn)]


# --- The agent and its tools --------------------------------------------------------------------------------

agent = Agent(
    OpenAIChatModel(os.environ.get("MODEL_NAME", "any"), provider=OpenAIProvider(openai_client=client)),
    name="support",
    instructions="You help the customers of a shop. Look an order up before you refund it.",
    capabilities=[EffectlogDurability(tools={"send_mail": "unrecorded"}, event_stream_handler=stream)],
)
PAYMENTS = Destination("payments", key_field="Idempotency-Key", retention=24 * 3600)
TURNED_AWAY = (NOT_SENT, http_status(429))
LARGE_REFUND = 10_000
# One spelling for each order, because a second one would be a second key.
Order = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9-]{1,64}$", to_lower=True)]


class RefusedError(Exception):
    """The shop's reason, which the model hears."""


def text_of(response: httpx.Response) -> str:
    if response.status_code in (400, 404, 422):
        raise RefusedError(response.text)
    return response.raise_for_status().text


@agent.tool_plain
@effect(key=tool_call_key, destination=IDEMPOTENT, not_applied=BaseException, final=RefusedError)
async def look_up_order(order: Order) -> str:  # A read applies nothing, so a stop may interrupt it.
    """Return the state and the price of an order."""
    return text_of(await asyncio.to_thread(shop.get, f"/orders/{order}"))


@agent.tool_plain
@effect(
    key="refund:{order}",
    destination=PAYMENTS,
    own_key=True,
    not_applied=TURNED_AWAY,
    final=RefusedError,
    approval="Refund {cents} cents of order {order}?",
    approval_if=lambda cents, **_: cents > LARGE_REFUND,
    approval_within=timedelta(minutes=15),  # The customer's next messages wait as long.
)
def refund(order: Order, cents: PositiveInt) -> str:  # Not async, so that a stop lets the request finish.
    """Refund an order."""
    headers = {"Idempotency-Key": f"refund:{order}"}  # The same in each turn and each chat.
    return text_of(shop.post("/refunds", json={"order": order, "cents": cents}, headers=headers))


@durable_task(name="mail", key="{call}", retry="patient")
@effect(key="mail", in_doubt="hold", not_applied=TURNED_AWAY, final=RefusedError)
def mail(call: str, order: str, text: str) -> None:
    text_of(shop.post("/mail", json={"order": order, "text": text}))


@agent.tool_plain
async def send_mail(order: Order, text: str) -> str:
    """Send a mail to the customer of an order."""
    await log.enqueue(mail, f"{current_attempt().run_id}/{tool_call_key()}", order, text)
    return "The mail is queued."


# --- A turn -------------------------------------------------------------------------------------------------

# A retry would replay the model's recorded mistakes, or resend a refused prompt, and so block the chat.
REFUSED_PROMPT = http_status(400, 413)
HOPELESS = (UnexpectedModelBehavior, UsageLimitExceeded, REFUSED_PROMPT)
FIVE_HOURS = Retry.patient(max_delay=60, give_up_on=HOPELESS)


@durable_task(name="turn", key="{chat}/{turn}", concurrency_key="{chat}", ordered=True, retry=FIVE_HOURS)
async def answer(chat: str, turn: str, text: str) -> str:
    run = current_attempt().run_id
    db.execute("INSERT OR IGNORE INTO replies (run, chat) VALUES (?, ?)", [run, chat])
    save(status="thinking")
    with capture_run_messages() as messages:
        try:
            return (await agent.run(text, message_history=history(chat, run), run_id=run)).output
        finally:  # A stopped or failed turn may have refunded too, and the model must remember that.
            own = [message for message in messages if message.run_id == run and message.parts]
            if isinstance(sys.exception(), REFUSED_PROMPT):
                own.pop()  # The refused message would fail each later turn too.
            save(messages=ai.ModelMessagesTypeAdapter.dump_json(own))


# --- The endpoints ------------------------------------------------------------------------------------------


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with log, log.worker(drain=8):
        yield


app = FastAPI(lifespan=lifespan)
Id = Annotated[str, Path(pattern=r"^[\w.-]{1,64}$")]
Text = Annotated[str, Body(embed=True, max_length=4000, pattern=r"\S")]
ENDED = {"succeeded": "done", "cancelled": "stopped", "failed": "failed"}


@app.exception_handler(RequestValidationError)
async def refuse(request: Request, error: RequestValidationError) -> JSONResponse:
    """Name the cause alone. FastAPI's own handler repeats the input, and fails if that isn't Unicode."""
    return JSONResponse({"detail": [f"{one['loc'][-1]}: {one['msg']}" for one in error.errors()]}, 422)


async def find_turn(chat: Id, turn: Id) -> Run[str]:
    try:
        return await log.find_run(answer, f"{chat}/{turn}")
    except effectlog.RunNotFound:
        raise HTTPException(404, "This chat has no such turn.") from None


Turn = Annotated[Run[str], Depends(find_turn)]


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(pathlib.Path(__file__).with_suffix(".html"))


@app.get("/chats/{chat}")
async def latest_turns(chat: Id) -> list[dict[str, str]]:
    runs = await log.list_runs(task=answer, correlation_id=chat)
    return [{"id": run.args["turn"], "text": run.args["text"]} for run in reversed(runs)]


@app.put("/chats/{chat}/turns/{turn}", status_code=202)
async def send(chat: Id, turn: Id, text: Text) -> None:
    try:
        await log.enqueue(answer.with_options(correlation_id=chat), chat, turn, text)
    except effectlog.IdempotencyConflict:
        raise HTTPException(409, "This turn has another text.") from None


async def progress(run: Run[str]) -> dict[str, str]:
    record = await run.record()
    row = db.execute("SELECT status, text FROM replies WHERE run = ?", [run.id]).fetchone()
    status, text = row or ("queued", "")
    if record.state.ended:
        status = ENDED[record.state]
    elif any(question.open for question in record.questions):
        status = "waiting for approval"
    elif record.state == "held":
        status = "waiting for staff"
    elif record.error and record.state != "running":
        status = "trying again"
    return {"status": status, "text": record.result or text}


@app.get("/chats/{chat}/turns/{turn}/events", response_class=EventSourceResponse)
async def events(run: Turn) -> AsyncIterator[dict[str, str]]:
    shown: dict[str, str] = {}
    while shown.get("status") not in ENDED.values():
        if (now := await progress(run)) != shown:
            yield (shown := now)
        await asyncio.sleep(0.1)  # Any server may be writing the answer, so this one polls.


@app.post("/chats/{chat}/turns/{turn}/stop")
async def stop(run: Turn) -> None:
    await run.cancel(by="customer")


@app.post("/chats/{chat}/turns/{turn}/approval")
async def decide(run: Turn, ok: Annotated[StrictBool, Body(embed=True)]) -> None:
    try:
        (key,) = [question.effect_key for question in (await run.record()).questions if question.open]
        await (log.approve if ok else log.reject)(run.id, key, by="staff")
    except ValueError, effectlog.ActionRefused:
        raise HTTPException(409, "This turn waits for no approval, or for several.") from None
