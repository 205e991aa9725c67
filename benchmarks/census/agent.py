"""A turn of a pydantic-ai agent: its model calls one tool, and then answers."""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from pydantic_ai import (
    Agent,
    ModelMessage,
    ModelRequest,
    ModelResponse,
    RequestUsage,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
)
from pydantic_ai.models.function import AgentInfo, FunctionModel

from effectlog import durable_task
from effectlog.agents.pydantic_ai import EffectlogDurability

ANSWER = "Your parcel is in Leeds."
_TEXT = "The parcel with the lamps should have arrived on Monday, but the carrier's page shows nothing. " * 2


async def _model(messages: list[ModelMessage], _: AgentInfo) -> ModelResponse:
    usage = RequestUsage(input_tokens=500, output_tokens=20)  # Or the fake would count the history's words.
    if isinstance(last := messages[-1].parts[-1], ToolReturnPart):
        return ModelResponse([TextPart(f"Your parcel is in {last.content}.")], usage=usage)
    return ModelResponse([ToolCallPart("track", {"order": "A-42"})], usage=usage)


async def track(order: str) -> str:
    """Find an order's parcel."""
    return "Leeds"


def chat(messages: int, *, bare: bool, stored: bool) -> Callable[[str], Coroutine[Any, Any, str]]:
    """Return a function that takes a turn after so many messages. ``stored`` makes them an argument."""
    history: list[ModelMessage] = []
    for number in range(messages // 2):
        history += ModelRequest.user_text_prompt(f"{number}: {_TEXT}"), ModelResponse([TextPart(_TEXT)])
    durability = [] if bare else [EffectlogDurability()]
    agent = Agent(FunctionModel(_model), name=f"support{messages}", tools=[track], capabilities=durability)

    async def reply_after(key: str, earlier: list[ModelMessage]) -> str:
        return (await agent.run("Where is my parcel?", message_history=earlier)).output

    async def reply(key: str) -> str:
        return await reply_after(key, history)

    task = durable_task(name=f"reply.{messages}.{stored}", key="{key}")
    if stored:
        return partial(task(reply_after), earlier=history)
    return reply if bare else task(reply)
