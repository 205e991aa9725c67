"""Danger: a feature of LangChain or LangGraph gets round the journal, or its result isn't replayed."""

from typing import Annotated

import pytest

pytest.importorskip("langchain")

from langchain.agents import create_agent
from langchain.agents.middleware import ModelFallbackMiddleware, ModelRetryMiddleware, ToolRetryMiddleware
from langchain.agents.structured_output import ToolStrategy
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.tools import BaseTool, InjectedToolCallId, StructuredTool, ToolException
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState, StateGraph
from langgraph.types import Command
from pydantic import BaseModel
from support.scripted_agents import CURRENT, Scripted, chat_model, scripted, talk, twice

from effectlog import Retry, RunFailed, current_attempt, durable_task, effect
from effectlog.agents.langchain import EffectlogMiddleware

CALLS = []


@pytest.fixture(autouse=True)
def _no_calls():
    CALLS.clear()


@pytest.fixture(params=["langchain", "langchain-sync"])
def kind(request):
    return request.param


async def test_a_fallback_models_answer_is_replayed_though_the_first_model_is_back(kind, log):
    asked = []

    def model(name):
        def reply(messages):
            asked.append(name)
            if name == "first" and current_attempt().number == 1:
                raise OSError("overloaded")
            calls = [{"id": name, "name": "pay", "args": {}}] if len(messages) == 1 else []
            return AIMessage(name, tool_calls=calls)

        return chat_model(reply)

    def pay() -> None:
        """Pay."""
        CALLS.append(1)

    middleware = [ModelFallbackMiddleware(model("second")), EffectlogMiddleware()]
    CURRENT[:] = [Scripted(kind, [], agent=create_agent(model("first"), [pay], middleware=middleware))]
    assert await log.run(twice, "help") == "second"
    assert (CALLS, asked) == ([1], ["first", "second"] * 2)


async def test_a_command_is_replayed(kind, log):
    def note(call_id: Annotated[str, InjectedToolCallId]) -> Command:
        CALLS.append(1)
        return Command(update={"messages": [ToolMessage("noted", tool_call_id=call_id)]})

    agent = scripted(kind, [("note", {})]).build([note])
    await log.run(twice, "help")
    assert (CALLS, agent.results) == ([1], [("ok", "noted")])


async def test_the_models_mistakes_and_a_tools_own_error_are_heard(kind, log):
    def find(order: int) -> str:
        CALLS.append(order)
        raise ToolException("no such order")

    tool = StructuredTool.from_function(find, description="Find.", handle_tool_error=True)
    turns = [("find", {"order": "many"})], [("guess", {})], [("find", {"order": 1})]
    agent = scripted(kind, *turns).build([tool])
    await log.run(twice, "help")
    assert (CALLS, [status for status, _ in agent.results]) == ([1], ["failed"] * 3)


class Plain(BaseTool):
    name: str = "pay"
    description: str = "Pay."

    def _run(self, order: str) -> str:
        CALLS.append(order)
        return "paid"


class Declared(Plain):
    @effect(key="pay:{order}")
    def _run(self, order: str) -> str:
        return super()._run(order)


@pytest.mark.parametrize(("tool", "key"), [(Plain, "/1.1/pay"), (Declared, "pay:A")])
async def test_a_tool_may_be_a_class(kind, log, tool, key):
    scripted(kind, [("pay", {"order": "A"})]).build([tool()])
    await log.run(twice, "help")
    (run,) = await log.list_runs()
    assert CALLS == ["A"]
    assert run.effects[1].key.endswith(key)


class Verdict(BaseModel):
    cents: int


@durable_task(retry=Retry(delay=0))
def decide() -> Verdict:
    verdict = CURRENT[0].agent.invoke({"messages": [("user", "help")]})["structured_response"]
    if current_attempt().number == 1:
        raise OSError("after the agent")
    return verdict


async def test_a_structured_response_is_replayed_in_a_task_without_async(log):
    agent = scripted("langchain-sync", [("Verdict", {"cents": 5})]).build(
        response_format=ToolStrategy(Verdict)
    )
    assert (await log.run(decide), agent.requests) == (Verdict(cents=5), 1)


@durable_task(retry=Retry(max_attempts=1))
def in_a_thread(nested: bool) -> None:
    agent = CURRENT[0].agent
    if nested:
        graph = StateGraph(MessagesState).add_node("agent", agent).set_entry_point("agent")
        agent = graph.compile(checkpointer=InMemorySaver())
    agent.invoke({"messages": [("user", "help")]}, {"configurable": {"thread_id": "T"}})


@pytest.mark.parametrize("nested", [False, True])
async def test_a_checkpointer_is_refused_before_any_request(log, nested):
    agent = scripted("langchain-sync").build(checkpointer=None if nested else InMemorySaver())
    with pytest.raises(RunFailed, match="has a checkpointer"):
        await log.run(in_a_thread, nested)
    assert agent.requests == 0


async def test_a_graph_with_a_checkpointer_may_enqueue_the_task(kind, log):
    async def node(state):
        return {"messages": [await (await log.enqueue(twice, "help")).result()]}

    agent = scripted(kind).build()
    graph = StateGraph(MessagesState).add_node(node).set_entry_point("node").compile(InMemorySaver())
    async with log.worker(tasks=[twice]):
        await graph.ainvoke({"messages": []}, {"configurable": {"thread_id": "T"}})
    assert agent.requests == 1


async def test_middleware_that_hides_errors_does_not_end_the_run_over_a_doubt(kind, log):
    def pay() -> str:
        CALLS.append(1)
        if len(CALLS) == 1:
            raise ConnectionResetError
        return "paid"

    outer = [ModelRetryMiddleware(max_retries=0), ToolRetryMiddleware(max_retries=0)]
    agent = scripted(kind, [("pay", {})]).build([pay], {"pay": "resend"}, outer=outer)
    assert await log.run(talk, "help") == "done"
    assert agent.ever_heard == {("ok", "paid")}
