"""A support agent without a framework. A model chooses the tools, and a refund waits for approval.

The model's answers are recorded, so a resumed run makes the same tool calls. A tool call's key is its turn
and position, because some models reuse their own call ids. `think` stands in for a model's client.
"""

import asyncio
from dataclasses import dataclass, field
from datetime import timedelta
from inspect import signature
from tempfile import TemporaryDirectory
from typing import Any

from effectlog import Destination, EffectLog, EffectRejected, RunHeld, durable_task, effect, operation_id
from effectlog.destinations import IDEMPOTENT

MOST_TURNS = 10
BANK = Destination("bank", key_field="Idempotency-Key", retention=timedelta(hours=24))


@dataclass
class ToolCall:
    id: str
    tool: str
    arguments: dict[str, Any]


@dataclass
class Answer:
    """What the model says: a text for the customer, or the tools that it wants to be called first."""

    text: str = ""
    calls: list[ToolCall] = field(default_factory=list)


# A second question costs some cents and changes nothing outside, so it may be asked again at any time.
# The turn identifies the request. A fingerprint of the growing history would make the run quadratic.
@effect(key="model:{turn}", destination=IDEMPOTENT, in_doubt="resend", ignore=["messages"])
async def ask_model(turn: int, messages: list[str]) -> Answer:
    return await think(messages)


@effect(key="tool:{place}", destination=IDEMPOTENT, in_doubt="resend")  # It only reads.
async def find_order(place: str, order: str) -> str:
    return f"{order}: 1999 cents, lost on its way"


@effect(key="tool:{place}", destination=BANK, in_doubt="resend", approval="Refund {cents} cents of {order}?")
async def refund(place: str, order: str, cents: int) -> str:
    print(f"  {cents} cents of {order} refunded")
    return operation_id()  # A real bank gets it as the idempotency key.


TOOLS = {"find_order": find_order, "refund": refund}


@durable_task(name="answer_customer", key="ticket:{ticket}", retry="patient")  # A worker retries for a day.
async def answer_customer(ticket: int, question: str) -> str:
    messages = [question]
    for turn in range(MOST_TURNS):
        answer = await ask_model(turn, messages)
        if not answer.calls:
            return answer.text
        for number, call in enumerate(answer.calls):
            messages.append(f"{call.tool}: {await use(f'{turn}.{number}', call)}")
    return "A colleague will write to you."


async def use(place: str, call: ToolCall) -> str:
    """Call a tool, and return the text for the model.

    Only an invalid call or a rejection is reported. Any other error leaves the task, because the tool may
    have acted, and the model would call it again.
    """
    tool = TOOLS.get(call.tool)
    if tool is None:
        return f"there is no such tool; there are {', '.join(TOOLS)}"
    try:
        signature(tool).bind(place, **call.arguments)
    except TypeError as error:
        return f"wrong arguments: {error}"
    try:
        return await tool(place, **call.arguments)
    except EffectRejected as error:
        return f"not allowed: {error.reason}"


# The rest is the demonstration.


async def think(messages: list[str]) -> Answer:
    """Stand in for a model: it looks the order up, asks for the refund, and says what came of it."""
    match len(messages):
        case 1:
            return Answer(calls=[ToolCall("call_1", "find_order", {"order": "A-42"})])
        case 2:
            return Answer(calls=[ToolCall("call_1", "refund", {"order": "A-42", "cents": 1999})])
        case _:
            refused = "not allowed" in messages[-1]
            return Answer("We look into it." if refused else "You get your money back.")


async def main(path: str) -> None:
    async with EffectLog(path) as log, log.worker():
        for ticket, approved in [(1, True), (2, False)]:
            run = await log.enqueue(answer_customer, ticket, "Where is my parcel?")
            try:
                await run.result()
            except RunHeld as held:
                (question,) = await log.list_questions()  # `effectlog questions` lists it too.
                print(question.text)
                if approved:
                    await log.approve(held.run_id, question.effect_key, by="ann")
                else:
                    await log.reject(held.run_id, question.effect_key, by="ann", reason="it has arrived")
            print(await run.result())  # The worker resumes the run.


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        asyncio.run(main(f"{folder}/agent.db"))
