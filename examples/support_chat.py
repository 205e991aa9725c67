"""A support chat whose answers stream, can be stopped, and survive a crash or an outage of the model.

docs/guides/chat.md shows how to run it, and explains it. The endpoints have no login. Add yours, let only
your staff approve, and let the tools reach only the customer's own orders.
"""

import asyncio
import os
import pathlib
import sqlite3
from collections.abc import AsyncIterable, AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from typing import Annotated, Any, NoReturn

import httpx
from fastapi import Body, Depends, FastAPI, HTTPException, Path, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import FileResponse, JSONResponse
from fastapi.sse import EventSourceResponse
from openai import AsyncOpenAI
from pydantic import AwareDatetime, PositiveInt, StrictBool, StringConstraints
from pydantic_ai import Agent, RunContext, ToolFailed, UnexpectedModelBehavior, UsageLimitExceeded
from pydantic_ai import messages as ai
from pydantic_ai.capabilities import Hooks
from pydantic_ai.exceptions import RetryModelRequest
from pydantic_ai.models import ModelRequestContext
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

import effectlog
from effectlog import Destination, EffectLog, EffectRecord, Retry, Run, current_attempt, durable_task, effect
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
    CREATE TABLE IF NOT EXISTS replies (run UNIQUE, status, text DEFAULT '', messages DEFAULT '[]');
    CREATE TABLE IF NOT EXISTS stops (chat, turn, UNIQUE (chat, turn));
""")
DOING = {"look_up_order": "looking up your order", "refund": "refunding"}
ENDED = {"succeeded": "done", "cancelled": "stopped", "failed": "failed"}


def save(**columns: str | bytes) -> None:
    changes = ", ".join(f"{name} = ?" for name in columns)
    db.execute(f"UPDATE replies SET {changes} WHERE run = ?", [*columns.values(), current_attempt().run_id])


async def stream(ctx: RunContext[None], events: AsyncIterable[ai.AgentStreamEvent]) -> None:
    text = ""  # A resent request begins its answer again.
    async for event in events:
        if isinstance(event, ai.PartStartEvent):  # The model has accepted these, so later turns may get them.
            own = [message for message in ctx.messages if message.run_id == ctx.run_id]
            save(messages=ai.ModelMessagesTypeAdapter.dump_json(own))
        match event:
            case ai.PartStartEvent(part=ai.TextPart(content=token)):
                save(status="writing", text=(text := text + token))
            case ai.PartDeltaEvent(delta=ai.TextPartDelta(content_delta=token)):
                save(text=(text := text + token))
            case ai.FunctionToolCallEvent(part=call):
                save(status=DOING.get(call.tool_name, "thinking"))


def is_stopped(chat: str, turn: str) -> bool:
    return bool(db.execute("SELECT 1 FROM stops WHERE chat = ? AND turn = ?", [chat, turn]).fetchone())


def receipts(run: effectlog.RunRecord) -> Iterator[str]:
    """Say what the turn has paid and mailed. Its records survive a stop, an error and a kill."""
    for call in run.effects:
        order = call.key.removeprefix("refund:")
        match call:
            case EffectRecord(name="pay", in_doubt=True):
                yield f"We don't know yet whether the refund of order {order} was paid."
            case EffectRecord(name="pay", result={"cents": cents}):
                yield f"{cents} cents of order {order} are refunded."
            case EffectRecord(name="pay", state="completed"):  # Staff have resolved a doubt.
                yield f"Order {order} got its refund."
    for mark in run.marks:
        if mark.key.startswith("mailed:"):
            yield f"A mail about order {mark.value} is queued."


def progress(run: effectlog.RunRecord) -> dict[str, str]:
    row = db.execute("SELECT status, text FROM replies WHERE run = ?", [run.id]).fetchone()
    status, text = row or ("queued", "")
    if run.state.ended:
        status = ENDED[run.state]
    elif is_stopped(run.args["chat"], run.args["turn"]):
        status = "stopping"
    elif any(question.open for question in run.questions):
        status = "waiting for approval"
    elif run.state == "held":
        status = "waiting for staff"
    elif run.error and run.state != "running":
        status = "trying again"
    if run.state != "running":
        text = run.result or text  # A model may keep quiet about a payment, even in a whole answer.
        text = "\n".join([text, *(line for line in receipts(run) if line not in text)]).strip()
    return {"status": status, "text": text}


def remembered(run: effectlog.RunRecord) -> list[ai.ModelMessage]:
    """Return what the model has accepted of a turn, followed by the answer that the customer sees."""
    row = db.execute("SELECT messages FROM replies WHERE run = ?", [run.id]).fetchone()
    accepted = ai.ModelMessagesTypeAdapter.validate_json(row[0]) if row else []
    shown = ai.ModelResponse([ai.TextPart(progress(run)["text"] or "(No answer.)")])
    return [*accepted, shown] if accepted else []


# --- The agent and its tools --------------------------------------------------------------------------------

REFUSED_PROMPT = http_status(400, 413, 422)
hooks = Hooks[None]()


def kept_turns(ctx: RunContext[None], request: ModelRequestContext) -> list[int]:
    """Return where each turn of this request starts. Each further try has half as many earlier turns."""
    parts = [(at, part) for at, message in enumerate(ctx.messages) for part in message.parts]
    starts = [at for at, part in parts if isinstance(part, ai.UserPromptPart)]
    earlier = (len(starts) - 1) // 2 ** (request.attempt - 1)
    return starts[-earlier - 1 :]


@hooks.on.prepare_model_request
def shorten(ctx: RunContext[None], request: ModelRequestContext) -> ModelRequestContext:
    return replace(request, messages=ctx.messages[kept_turns(ctx, request)[0] :])


@hooks.on.model_request_error
def if_refused(ctx: RunContext[None], *, request_context: ModelRequestContext, error: Exception) -> NoReturn:
    if isinstance(error, REFUSED_PROMPT) and len(kept_turns(ctx, request_context)) > 1:
        raise RetryModelRequest  # Only this request is repeated, and no tool call.
    raise error


@hooks.on.after_model_request
def if_out_of_room(
    ctx: RunContext[None], *, request_context: ModelRequestContext, response: ai.ModelResponse
) -> ai.ModelResponse:
    if response.finish_reason != "length":
        return response
    if len(kept_turns(ctx, request_context)) > 1:
        raise RetryModelRequest
    raise UnexpectedModelBehavior("The model has no room to finish its answer.")


@hooks.on.tool_execute
async def explain(ctx: RunContext[None], *, args: Any, handler: Any, **_: Any) -> Any:
    """The model repeats what it hears, so it hears a failure without JSON, and without the staff's reason."""
    try:
        return await handler(args)
    except ToolFailed as failed:
        if isinstance(failed.__cause__, effectlog.EffectRejected):
            return "Our staff have not approved this, so it was not done."
        return f"That failed. {failed.message}"


# What these tools call is recorded in their place.
UNRECORDED: dict[str, Any] = {"refund": "unrecorded", "send_mail": "unrecorded"}
agent = Agent(
    OpenAIChatModel(os.environ.get("MODEL_NAME", "any"), provider=OpenAIProvider(openai_client=client)),
    name="support",
    capabilities=[hooks, EffectlogDurability(tools=UNRECORDED, event_stream_handler=stream)],
)
INSTRUCTIONS = (
    "You help the customers of a shop, in plain words. Look an order up before you refund it. "
    "You may see only the end of the chat, so never claim that something hasn't happened."
)
PAYMENTS = Destination("payments", key_field="Idempotency-Key", retention=24 * 3600)
TURNED_AWAY = (NOT_SENT, http_status(429))
LARGE_REFUND = 10_000
# One spelling for each order, because a second one would be a second key.
Order = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9-]{1,64}$", to_lower=True)]


class RefusedError(Exception):
    """The shop's reason, which the model hears."""


def text_of(response: httpx.Response) -> str:
    if response.status_code in (400, 402, 404, 422):
        raise RefusedError(response.text)
    return response.raise_for_status().text


@agent.tool_plain
@effect(key=tool_call_key, destination=IDEMPOTENT, not_applied=BaseException, final=RefusedError)
async def look_up_order(order: Order) -> str:  # A read applies nothing, so a stop may interrupt it.
    """Return the state and the price of an order."""
    return text_of(await asyncio.to_thread(shop.get, f"/orders/{order}"))


@effect(key=tool_call_key, destination=IDEMPOTENT, not_applied=BaseException, final=RefusedError)
async def earlier_refund(order: str) -> str | None:  # An effect, or a replay would find its own refund.
    response = await asyncio.to_thread(shop.get, f"/refunds/{order}")
    return None if response.status_code == httpx.codes.NOT_FOUND else text_of(response)


@effect(
    key="refund:{order}",
    name="pay",
    destination=PAYMENTS,
    own_key=True,
    not_applied=TURNED_AWAY,
    final=RefusedError,
    approval="Refund {cents} cents of order {order}?",
    approval_if=lambda cents, **_: cents > LARGE_REFUND,
    approval_within=timedelta(minutes=15),  # The customer's next messages wait as long.
)
def pay(order: str, cents: int) -> dict[str, Any]:  # Not async, so that a stop lets the request finish.
    headers = {"Idempotency-Key": f"refund:{order}"}  # The same in each turn and each chat.
    response = shop.post("/refunds", json={"order": order, "cents": cents}, headers=headers)
    return {"cents": cents, "answer": text_of(response)}


@agent.tool_plain
async def refund(order: Order, cents: PositiveInt) -> str:
    """Refund an order."""
    if earlier := await earlier_refund(order):
        return f"Nothing more was paid, because this order has had its refund. {earlier}"
    return str((await asyncio.to_thread(pay, order, cents))["answer"])


@durable_task(name="mail", key="{call}", retry="patient")
@effect(key="mail", in_doubt="hold", not_applied=TURNED_AWAY, final=RefusedError)
def mail(call: str, order: str, text: str) -> None:
    text_of(shop.post("/mail", json={"order": order, "text": text}))


@agent.tool_plain
async def send_mail(order: Order, text: str) -> str:
    """Send a mail to the customer of an order."""
    await log.enqueue(mail, f"{current_attempt().run_id}/{tool_call_key()}", order, text)
    effectlog.fact(f"mailed:{tool_call_key()}", lambda: order)  # For `receipts`.
    return f"A mail about order {order} is queued."


# --- A turn -------------------------------------------------------------------------------------------------

# A retry would replay the model's recorded mistakes, or resend a refused prompt, and so block the chat.
HOPELESS = (UnexpectedModelBehavior, UsageLimitExceeded, REFUSED_PROMPT)
FIVE_HOURS = Retry.patient(max_delay=60, give_up_on=HOPELESS)


@durable_task(name="turn", key="{chat}/{turn}", concurrency_key="{chat}", ordered=True, retry=FIVE_HOURS)
async def answer(chat: str, turn: str, text: str) -> str:
    run = current_attempt().run_id
    if is_stopped(chat, turn):
        await (await log.get_run(run)).cancel(by="customer")
    db.execute("INSERT OR IGNORE INTO replies (run) VALUES (?)", [run])
    save(status="thinking")
    earlier = await log.list_runs(task=answer, correlation_id=chat, before=run, limit=20)
    history = [message for one in reversed(earlier) for message in remembered(one)]
    done = [line for one in reversed(earlier) for line in receipts(one)]
    instructions = "\n".join([INSTRUCTIONS, *done])  # A shortened history must not hide a refund.
    return (await agent.run(text, message_history=history, instructions=instructions, run_id=run)).output


# --- The endpoints ------------------------------------------------------------------------------------------


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with log, log.worker(drain=8):
        yield


app = FastAPI(lifespan=lifespan)
Id = Annotated[str, Path(pattern=r"^[\w.-]{1,64}$")]
Text = Annotated[str, Body(embed=True, max_length=4000, pattern=r"\S")]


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


@app.get("/chats/{chat}/turns")
async def turns(chat: Id, since: AwareDatetime | None = None) -> list[dict[str, str]]:
    """The page polls this. The extra second covers a turn that was committed after a younger one."""
    since = since and since - timedelta(seconds=1)
    runs = await log.list_runs(task=answer, correlation_id=chat, since=since, limit=1_000_000)
    return [
        {"id": run.args["turn"], "asked": run.args["text"], "at": run.created_at.isoformat(), **progress(run)}
        for run in reversed(runs)
    ]


@app.get("/chats/{chat}")
async def messages(chat: Id) -> list[dict[str, str]]:
    return [{"id": turn["id"], "text": turn["asked"]} for turn in await turns(chat)]


@app.put("/chats/{chat}/turns/{turn}", status_code=202)
async def send(chat: Id, turn: Id, text: Text, stop: Annotated[StrictBool, Body()] = False) -> None:
    if stop:  # The message may arrive with its stop, and a worker would begin it before the cancel below.
        db.execute("INSERT OR IGNORE INTO stops VALUES (?, ?)", [chat, turn])
    try:
        run = await log.enqueue(answer.with_options(correlation_id=chat), chat, turn, text)
    except effectlog.IdempotencyConflict:
        raise HTTPException(409, "This turn has another text.") from None
    if stop:
        await run.cancel(by="customer")


@app.get("/chats/{chat}/turns/{turn}/events", response_class=EventSourceResponse)
async def events(run: Turn) -> AsyncIterator[dict[str, str]]:
    shown: dict[str, str] = {}
    while shown.get("status") not in ENDED.values():
        if (now := progress(await run.record())) != shown:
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
