"""Danger: a feature of pydantic-ai gets round the journal."""

import asyncio

import pytest

pytest.importorskip("pydantic_ai")

from pydantic_ai import Agent, DeferredToolResults, ModelRetry, Tool
from pydantic_ai.capabilities import HandleDeferredToolCalls, ModelFallback
from pydantic_ai.exceptions import ApprovalRequired, ModelAPIError
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.tools import RunContext, ToolAnnotations
from pydantic_ai.toolsets import DynamicToolset, FunctionToolset
from support.allowed_warnings import allows
from support.scripted_agents import CURRENT, Scripted, scripted, talk, twice

from effectlog import RunFailed, RunHeld, current_attempt, effect
from effectlog.agents.pydantic_ai import EffectlogDurability


def call(name, **arguments):
    return [(name, arguments)]


async def test_a_fallback_models_answer_is_replayed_though_the_first_model_is_back(log):
    asked, paid = [], []

    def model(name):
        async def reply(messages, info):
            asked.append(name)
            if name == "first" and current_attempt().number == 1:
                raise ModelAPIError(name, "overloaded")
            return ModelResponse([ToolCallPart("pay", {}) if len(messages) == 1 else TextPart(name)])

        return FunctionModel(reply, model_name=name)

    async def pay() -> None:
        paid.append(1)

    second = model("second")
    capabilities = [ModelFallback(second), EffectlogDurability(models={"second": second})]
    agent = Agent(model("first"), name="support", tools=[pay], capabilities=capabilities)
    CURRENT[:] = [Scripted("pydantic-ai", [], agent=agent)]
    assert await log.run(twice, "help") == "second"
    assert (paid, asked) == ([1], ["first", "second"] * 2)


@pytest.mark.parametrize("declared", [False, True])
async def test_a_tools_time_limit_is_a_doubt(log, declared):
    hang = [True]

    async def pay() -> str:
        if hang and hang.pop():
            await asyncio.sleep(0.1)
        return "paid"

    function = effect(key="pay", name="test.timed_pay")(pay) if declared else pay
    agent = scripted("pydantic-ai", call("pay")).build([Tool(function, timeout=0.05)])
    if declared:  # Its request goes on, and the next attempt gets the result.
        await log.run(talk, "help")
        assert agent.ever_heard == {("ok", "paid")}
    else:
        with pytest.raises(RunHeld):
            await log.run(talk, "help")
        assert agent.requests == 1


async def test_a_tools_own_request_to_call_again_is_heard_and_replayed(log):
    calls = []

    async def find(order: str) -> str:
        calls.append(order)
        raise ModelRetry("no such order")

    agent = scripted("pydantic-ai", call("find", order="A")).build([find])
    await log.run(twice, "help")
    assert (calls, agent.results) == (["A"], [("failed", "no such order")])


async def test_a_read_only_tool_is_resent(log):
    answers = [ConnectionResetError()]

    async def find() -> str:
        if answers:
            raise answers.pop()
        return "found"

    tool = Tool(find, annotations=ToolAnnotations(read_only=True))
    agent = scripted("pydantic-ai", call("find")).build([tool])
    await log.run(talk, "help")
    assert agent.ever_heard == {("ok", "found")}


async def test_the_execution_after_the_frameworks_approval_has_a_key_of_its_own(log):
    paid = []

    async def pay(ctx: RunContext) -> str:
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        paid.append(1)
        return "paid"

    def approve(ctx, requests):
        return DeferredToolResults(approvals={one.tool_call_id: True for one in requests.approvals})

    agent = scripted("pydantic-ai", call("pay")).build([pay], outer=[HandleDeferredToolCalls(approve)])
    await log.run(twice, "help")
    assert (paid, agent.results) == ([1], [("ok", "paid")])


async def test_a_toolset_that_would_not_be_recorded_is_refused(log):
    agent = scripted("pydantic-ai").build()
    run = agent.agent.run
    agent.agent.run = lambda *args, **more: run(*args, toolsets=[FunctionToolset([print_nothing])], **more)
    with pytest.raises(RunFailed, match="FunctionToolset"):
        await log.run(talk, "help")
    assert agent.requests == 0


def print_nothing() -> None:
    pass


async def test_a_dynamic_toolsets_tools_are_recorded(log):
    paid = []

    async def pay() -> None:
        paid.append(1)

    toolset = DynamicToolset(lambda ctx: FunctionToolset([pay]), id="late")
    scripted("pydantic-ai", call("pay")).build(toolsets=[toolset])
    await log.run(twice, "help")
    assert paid == [1]


@pytest.mark.parametrize(("rule", "records"), [("hold", 3), ("unrecorded", 5)])
@allows("agent-in-tool")
async def test_a_tool_may_run_another_agent(log, rule, records):
    paid = []

    async def pay() -> None:
        paid.append(1)

    inner = scripted("pydantic-ai", call("pay")).build([pay])

    async def delegate() -> str:
        return await inner.run("a part of it")

    scripted("pydantic-ai", call("delegate")).build([delegate], {"delegate": rule})
    await log.run(twice, "help")
    assert (paid, inner.requests) == ([1], 2)
    (run,) = await log.list_runs()
    assert len(run.effects) == records
