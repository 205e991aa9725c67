"""An agent of each framework whose model follows a script, and counts its ids from one in each answer."""

from __future__ import annotations

import asyncio
import inspect
from dataclasses import dataclass, field
from typing import Any

import pytest

from effectlog import Retry, RunHeld, current_attempt, durable_task

AT_ONCE = Retry(max_attempts=3, delay=0, jitter=0)
KINDS = ["pydantic-ai", "langchain", "langchain-sync"]


@dataclass
class Scripted:
    """``turns`` are the model's answers: lists of (tool, arguments). "$prompt" stands for the prompt."""

    kind: str
    turns: list[list[tuple[str, dict[str, Any]]]]
    requests: int = 0
    heard: dict[tuple[int, int], tuple[str, str]] = field(default_factory=dict)
    """Each tool result that the model has seen, by the turn and the place of its call."""
    ever_heard: set[tuple[str, str]] = field(default_factory=set)
    same_ids: bool = False
    agent: Any = None
    fails_at: set[int] = field(default_factory=set)
    """The numbers of the requests that fail."""

    def answer(self, prompt, turn, results):
        self.requests += 1
        if self.requests in self.fails_at:
            raise OSError("503")
        self.ever_heard |= set(results)
        self.heard |= {(turn, place): result for place, result in enumerate(results)}
        calls = self.turns[turn] if turn < len(self.turns) else []
        return [
            (
                "call_1" if self.same_ids else f"call_{number}",
                name,
                {key: prompt if value == "$prompt" else value for key, value in arguments.items()},
            )
            for number, (name, arguments) in enumerate(calls, 1)
        ]

    @property
    def results(self):
        return [self.heard[place] for place in sorted(self.heard)]

    def build(self, functions=(), rules=None, *, outer=(), **options):
        """Build the agent, and make it the one that ``talk`` and ``twice`` run."""
        make = _pydantic_ai if self.kind == "pydantic-ai" else _langchain
        self.agent = make(self, functions, rules, outer, options)
        CURRENT[:] = [self]
        return self

    async def run(self, prompt, name=None):
        if self.kind == "pydantic-ai":
            return (await self.agent.run(prompt, run_id=name)).output
        given = {"messages": [("user", prompt)]}, {"configurable": {"thread_id": name}} if name else None
        if self.kind == "langchain":
            return (await self.agent.ainvoke(*given))["messages"][-1].content
        return (await asyncio.to_thread(self.agent.invoke, *given))["messages"][-1].content


CURRENT: list[Scripted] = []


@durable_task(retry=AT_ONCE)
async def talk(prompt: str) -> str:
    return await CURRENT[0].run(prompt)


@durable_task(retry=AT_ONCE)
async def twice(prompt: str) -> str:
    """Every run is replayed once."""
    answer = await CURRENT[0].run(prompt)
    if current_attempt().number == 1:
        raise OSError("after the agent")
    return answer


async def resumed(log, task=talk):
    return await log.run(task.with_options(idempotency_key="k"), "help")


async def held(log, task=talk):
    with pytest.raises(RunHeld) as raised:
        await resumed(log, task)
    return raised.value.run_id, *raised.value.effect_keys


def scripted(kind, *turns, **options):
    pytest.importorskip("pydantic_ai" if kind == "pydantic-ai" else "langchain")
    return Scripted(kind, list(turns), **options)


def _pydantic_ai(script, functions, rules, outer, options):
    from pydantic_ai import Agent
    from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
    from pydantic_ai.models.function import FunctionModel

    from effectlog.agents.pydantic_ai import EffectlogDurability

    async def reply(messages, info):
        results = [
            ("ok" if getattr(part, "outcome", None) == "success" else "failed", str(part.content))
            for part in messages[-1].parts
            if part.part_kind in ("tool-return", "retry-prompt")
        ]
        calls = script.answer(messages[0].parts[-1].content, len(messages) // 2, results)
        return ModelResponse(
            [ToolCallPart(name, given, id_) for id_, name, given in calls] or [TextPart("done")]
        )

    capabilities = [*outer, EffectlogDurability(tools=rules)]
    return Agent(FunctionModel(reply), name="support", tools=functions, capabilities=capabilities, **options)


def chat_model(reply):
    """A LangChain model that answers with ``reply(messages)``."""
    from langchain_core.language_models import BaseChatModel
    from langchain_core.outputs import ChatGeneration, ChatResult

    class Model(BaseChatModel):
        _llm_type = property(lambda self: "scripted")

        def bind_tools(self, tools, **options):
            return self

        def _generate(self, messages, stop=None, run_manager=None, **options):
            return ChatResult(generations=[ChatGeneration(message=reply(messages))])

    return Model()


def _langchain(script, functions, rules, outer, options):
    from langchain.agents import create_agent
    from langchain_core.messages import AIMessage
    from langchain_core.tools import BaseTool, tool

    from effectlog.agents.langchain import EffectlogMiddleware

    def reply(messages):
        answers = [place for place, message in enumerate(messages) if message.type == "ai"]
        last = [one for one in messages[answers[-1] :] if one.type == "tool"] if answers else []
        results = [("ok" if one.status == "success" else "failed", one.text) for one in last]
        calls = script.answer(messages[0].content, len(answers), results)
        wanted = [{"id": id_, "name": name, "args": given} for id_, name, given in calls]
        return AIMessage("" if calls else "done", tool_calls=wanted)

    if script.kind == "langchain-sync" and any(map(inspect.iscoroutinefunction, functions)):
        pytest.skip("a sync agent can't call an async tool")
    tools = [
        one if isinstance(one, BaseTool | dict) else tool(one, description="A tool.") for one in functions
    ]
    middleware = [*outer, EffectlogMiddleware(tools=rules)]
    return create_agent(chat_model(reply), tools, middleware=middleware, name="support", **options)
