"""A support agent: a model decides which tools to call, and a refund waits until a person says yes.

    python examples/agent_tools.py

What the model answers is recorded, so after a crash it is not asked again and can't change its mind. Each
tool call is an effect under its turn and its place in the answer: however often the loop is executed anew, it
is made once. The model's own ids would not do, because some models count from one in each answer. No model is
called here; `think` stands in for the client of one.
"""

import asyncio
from dataclasses import dataclass, field
from inspect import signature
from tempfile import TemporaryDirectory
from typing import Any

from effectlog import EffectLog, EffectRejected, durable_task, effect, operation_id

MOST_TURNS = 10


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


# A second question costs some cents and changes nothing outside, so it may be asked again after a crash.
# The turn identifies the request. A fingerprint of the growing history would make the run quadratic.
@effect(key="model:{turn}", in_doubt="resend", ignore=["messages"])
async def ask_model(turn: int, messages: list[str]) -> Answer:
    return await think(messages)


@effect(key="tool:{place}", in_doubt="resend")  # It only reads.
async def find_order(place: str, order: str) -> str:
    return f"{order}: 1999 cents, lost on its way"


@effect(key="tool:{place}", approval="Refund {cents} cents of {order}?")
async def refund(place: str, order: str, cents: int) -> str:
    print(f"  {cents} cents of {order} refunded")
    return operation_id()  # A real provider gets it as the idempotency key.


TOOLS = {"find_order": find_order, "refund": refund}


@durable_task
async def answer_customer(question: str) -> str:
    messages = [question]
    for turn in range(MOST_TURNS):
        answer = await ask_model(turn, messages)
        if not answer.calls:
            return answer.text
        for number, call in enumerate(answer.calls):
            messages.append(f"{call.tool}: {await use(f'{turn}.{number}', call)}")
    return "A colleague will write to you."


async def use(place: str, call: ToolCall) -> str:
    """What the model is told of its call.

    A call that can't be made is the model's mistake, and a no is an answer. Any other error ends the attempt:
    whether the tool did its work is settled before the model hears of it, or it would just call it again.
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
        for approved in (True, False):
            run = await log.enqueue(answer_customer, "Where is my parcel?")
            while not (asked := await log.list_questions()):  # noqa: ASYNC110 - a person would look now and then
                await asyncio.sleep(0.01)
            print(asked[0].text)  # 'effectlog questions' and the page show it, too.
            if approved:
                await log.approve(run.id, asked[0].effect_key, by="ann@example.com")
            else:
                await log.reject(
                    run.id, asked[0].effect_key, by="ann@example.com", reason="it arrived yesterday"
                )
            print(await run.result())


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        asyncio.run(main(f"{folder}/agent.db"))
