"""Danger: an MCP tool acts and then reports an error, and the model calls it again."""

import warnings

import pytest
from support.allowed_warnings import allows
from support.scripted_agents import held, resumed, scripted, twice

from effectlog import Applied, NotApplied, effect
from effectlog.agents import tool_call_key

pytestmark = allows("no-key")

server = pytest.importorskip("mcp.server.mcpserver")

from fastmcp import Client  # noqa: E402
from mcp import MCPError  # noqa: E402

PAY = [("pay", {"order": "A"})]


@pytest.fixture(params=["pydantic-ai", "pydantic-ai dynamic", "langchain"])
def kind(request):
    return request.param


async def bank(kind, errors, *turns, hints=None, rules=None):
    """Return an agent, and the calls that have reached its server. The first ones raise ``errors``."""
    shop, calls = server.MCPServer("bank"), []

    @shop.tool(annotations=hints)
    async def pay(order: str, cents: int = 5) -> str:
        calls.append(order)
        if errors:
            raise errors.pop(0)
        return "paid"

    script, client = scripted(kind.split()[0], *turns), Client(shop)
    if kind != "langchain":
        from pydantic_ai.mcp import MCPToolset
        from pydantic_ai.toolsets import DynamicToolset

        late = DynamicToolset(lambda ctx: MCPToolset(client), id="bank")
        toolset = late if "dynamic" in kind else MCPToolset(client, id="bank")
        return script.build(rules=rules, toolsets=[toolset]), calls
    with warnings.catch_warnings(action="ignore"):  # The module is in beta.
        adapter = pytest.importorskip("langchain.mcp")
    async with client:
        (listed,) = await client.list_tools()
    tool = await adapter.as_langchain_tool(listed, client)  # As its own example does, after the block.
    assert hints or not tool.metadata
    return script.build([tool], rules), calls


@pytest.mark.parametrize(
    ("decision", "sent", "heard"), [(Applied("found"), "ABA", "found"), (NotApplied(), "ABAA", "paid")]
)
async def test_a_repeat_after_an_error_waits_for_a_person(kind, log, decision, sent, heard):
    other, same = [("pay", {"order": "B"})], [("pay", {"cents": 5, "order": "A"})]
    agent, calls = await bank(kind, [TimeoutError()], PAY, other, same, PAY)
    doubt = await held(log, twice)
    assert (calls, [status for status, _ in agent.results]) == (["A", "B"], ["failed", "ok"])
    (shown,) = await log.list_doubts()
    assert "/1.1/pay', which reported an error" in str(shown)
    await log.resolve(*doubt, decision, by="ann")
    assert await resumed(log, twice) == "done"
    assert (calls, agent.results[2]) == (list(sent), ("ok", heard))


@pytest.mark.parametrize(
    ("hints", "rule"), [({"idempotentHint": True}, "hold"), (None, effect(key=tool_call_key))]
)
async def test_each_error_needs_its_own_decision(kind, log, hints, rule):
    _, calls = await bank(kind, [TimeoutError()] * 2, PAY, PAY, PAY, hints=hints, rules={"pay": rule})
    await log.resolve(*await held(log), NotApplied(), by="ann")
    assert (await held(log))[1].endswith("/3.1/pay")
    assert calls == ["A", "A"]


async def test_a_text_is_accepted_though_the_error_has_the_frameworks_form(kind, log, monkeypatch):
    monkeypatch.setattr("effectlog._core.runs.doubts.effects_named", lambda name: [])  # As in the CLI.
    await bank(kind, [TimeoutError()], PAY, PAY)
    await log.resolve(*await held(log), Applied("found"), by="ann")


async def test_a_replayed_error_counts_too(kind, log):
    agent, calls = await bank(kind, [TimeoutError()], PAY, PAY)
    agent.fails_at = {2}
    await held(log)
    assert (calls, agent.requests) == (["A"], 3)


async def test_a_harmless_tool_may_be_repeated(kind, log):
    for hint, rules in [("readOnlyHint", None), ("idempotentHint", None), (None, {"pay": "resend"})]:
        _, calls = await bank(kind, [TimeoutError()], PAY, PAY, hints=hint and {hint: True}, rules=rules)
        await log.run(twice, "help")
        assert calls == ["A", "A"]


@pytest.mark.parametrize("rule", ["hold", effect(key=tool_call_key, in_doubt="hold")])
@pytest.mark.parametrize("code", [-32601, -32602])
async def test_a_protocol_error_does_not_prove_that_nothing_was_executed(kind, log, rule, code):
    other = [("pay", {"order": "B"})]
    agent, calls = await bank(kind, [MCPError(code, "no JSON")], PAY, other, PAY, rules={"pay": rule})
    agent.fails_at = {2}  # The error is replayed before its repeat.
    doubt = await held(log)
    assert (calls, agent.results) == (["A", "B"], [("failed", "The call failed: no JSON"), ("ok", "paid")])
    assert doubt[1].endswith("/3.1/pay")


async def test_any_other_protocol_error_is_a_doubt_though_the_tool_has_no_metadata(kind, log):
    agent, calls = await bank(kind, [MCPError(-32001, "timed out")], PAY, PAY)
    await held(log)
    assert (calls, agent.requests) == (["A"], 1)
