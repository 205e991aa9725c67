"""Danger: an agent's framework runs the tools of one turn side by side, one of them asks a person or fails,
and what the others were sending is sent again."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from operator import add
from typing import Annotated, Any, TypedDict

import pytest
from langgraph.graph import END, START, StateGraph
from pydantic_ai import Agent
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.wrapper import WrapperModel
from support import side_by_side as shop
from support.side_by_side import (
    A_MOMENT,
    AGAIN,
    EFFECTS,
    SOON,
    SYNC_EFFECTS,
    keep_back,
    questions,
    requests,
    until,
)

from effectlog import EffectLog, QuestionRecord, current_attempt, durable_task, effect
from effectlog.testing import run_matrix

Asked = Callable[..., Awaitable[list[QuestionRecord]]]

CALLS = ["mail ann", "pay bob", "pay eve"]


def breaks_once() -> None:
    """Fail in the first attempt, while the mail is under way."""
    if current_attempt().number == 1:
        raise ValueError("a mistake in a tool")


# --- pydantic-ai -------------------------------------------------------------------------------


@effect(key="model:{turn}", ignore=["ask"], in_doubt="resend")
async def ask_model(turn: int, ask: Callable[[], Awaitable[ModelResponse]]) -> ModelResponse:
    return await ask()


class RecordedModel(WrapperModel):
    async def request(self, messages: Any, *more: Any) -> ModelResponse:
        return await ask_model(len(messages), lambda: self.wrapped.request(messages, *more))


def reply(messages: Any, info: Any) -> ModelResponse:
    if len(messages) > 1:
        return ModelResponse([TextPart(", ".join(part.content for part in messages[-1].parts))])
    calls = str(messages[0].parts[-1].content).split(", ")
    return ModelResponse([ToolCallPart("call", {"name": name}, name) for name in calls])


agent = Agent(RecordedModel(FunctionModel(reply)))
agent_on_threads = Agent(RecordedModel(FunctionModel(reply)))


@agent.tool_plain(name="call")
async def call(name: str) -> str:
    if name == "mistake":
        await until(lambda: "mail ann" in shop.sent)
        breaks_once()
        return name
    what, to = name.split()
    return await EFFECTS[what](to)


@agent_on_threads.tool_plain(name="call")
def call_sync(name: str) -> str:
    if name == "mistake":
        breaks_once()
        return name
    what, to = name.split()
    return SYNC_EFFECTS[what](to)


@durable_task(name="an agent of pydantic-ai", retry=AGAIN)
async def asks_pydantic_ai(calls: list[str]) -> list[str]:
    return (await agent.run(", ".join(calls))).output.split(", ")


@durable_task(name="an agent of pydantic-ai with sync tools", retry=AGAIN)
async def asks_pydantic_ai_on_threads(calls: list[str]) -> list[str]:
    return (await agent_on_threads.run(", ".join(calls))).output.split(", ")


# --- LangGraph ---------------------------------------------------------------------------------


class State(TypedDict):
    done: Annotated[list[str], add]


def graph_of(calls: list[str], *, is_async: bool) -> Any:
    """A graph whose nodes run side by side."""
    graph = StateGraph(State)
    for name in calls:

        async def node(state: State, name: str = name) -> dict[str, list[str]]:
            return {"done": [await call(name)]}

        def node_sync(state: State, name: str = name) -> dict[str, list[str]]:
            return {"done": [call_sync(name)]}

        graph.add_node(name, node if is_async else node_sync)
        graph.add_edge(START, name)
        graph.add_edge(name, END)
    return graph.compile()


@durable_task(name="a graph", retry=AGAIN)
async def asks_langgraph(calls: list[str]) -> list[str]:
    done = await graph_of(calls, is_async=True).ainvoke({"done": []})
    return list(done["done"])


@durable_task(name="a graph without a loop", retry=AGAIN)
def asks_langgraph_on_threads(calls: list[str]) -> list[str]:
    return list(graph_of(calls, is_async=False).invoke({"done": []})["done"])


# -----------------------------------------------------------------------------------------------

AGENTS = {
    "pydantic-ai": asks_pydantic_ai,
    "pydantic-ai, sync tools": asks_pydantic_ai_on_threads,
    "LangGraph": asks_langgraph,
    "LangGraph, sync nodes": asks_langgraph_on_threads,
}


@pytest.mark.parametrize("which", AGENTS)
async def test_three_concurrent_tools_each_send_one_request(log: EffectLog, asked: Asked, which: str) -> None:
    answer = keep_back("mail ann")
    async with log.worker():
        run = await log.enqueue(AGENTS[which], CALLS)
        await questions(run, 2)
        await until(lambda: "mail ann" in shop.sent)
        await log.approve(run.id, "pay:eve", by="ann")
        await until(lambda: "pay eve" in shop.sent)
        await asyncio.sleep(A_MOMENT)
        answer.set()
        await asked(run, 1)
        assert requests() == {"mail ann": 1, "pay eve": 1}
        await log.approve(run.id, "pay:bob", by="ann")
        assert sorted(await run.result(SOON)) == sorted(CALLS)
    assert requests() == dict.fromkeys(CALLS, 1)


@pytest.mark.parametrize("which", AGENTS)
async def test_an_error_in_one_tool_does_not_resend_another_tools_request(log: EffectLog, which: str) -> None:
    answer = keep_back("mail ann")
    calls = ["mail ann", "mistake"]
    async with log.worker():
        run = await log.enqueue(AGENTS[which], calls)
        await until(lambda: "mail ann" in shop.sent)
        await asyncio.sleep(3 * A_MOMENT)
        answer.set()
        assert sorted(await run.result(SOON)) == calls
    assert requests() == {"mail ann": 1}


@pytest.mark.slow
@pytest.mark.gate_runs("LangGraph")
@pytest.mark.parametrize("which", AGENTS)
async def test_three_concurrent_tools_pass_the_crash_matrix(which: str) -> None:
    report = await run_matrix(AGENTS[which], CALLS, faults=("crash",))
    report.raise_if_unsafe()
    assert {result.state for result in report.results} == {"succeeded"}
