"""Danger: an MCP server acts, its answer is lost, and the model is invited to call again."""

import asyncio
import warnings

import pytest
from support.scripted_agents import scripted, talk, twice

from effectlog import RunHeld

mcp = pytest.importorskip("mcp.server.mcpserver")


@pytest.fixture(params=["pydantic-ai", "langchain"])
def kind(request):
    return request.param


class Shop:
    """A real server in this process. Its first ``silent`` calls act and never answer."""

    def __init__(self, silent=0):
        self.calls, self.silent = [], silent
        self.server = mcp.MCPServer("shop")

        @self.server.tool()
        async def refund(order: str) -> str:
            return await self.act(order)

        @self.server.tool(annotations={"readOnlyHint": True})
        async def find(order: str) -> str:
            return await self.act(order)

    async def act(self, order):
        self.calls.append(order)
        if len(self.calls) <= self.silent:
            await asyncio.Event().wait()
        if order == "unknown":
            raise mcp.exceptions.ToolError("no such order")
        return f"did {order}"

    async def agent(self, kind, tool, order="A", rules=None):
        from fastmcp import Client

        script = scripted(kind, [(tool, {"order": order})])
        # The limit also holds for the handshake and for calls that are answered, on a busy machine too.
        client = Client(self.server, timeout=2.0 if self.silent else None)
        if kind == "pydantic-ai":
            from pydantic_ai.mcp import MCPToolset

            return script.build(rules=rules, toolsets=[MCPToolset(client, id="shop")])
        with warnings.catch_warnings(action="ignore"):  # The module is in beta.
            adapter = pytest.importorskip("langchain.mcp")
        async with client:
            tools = [await adapter.as_langchain_tool(one, client) for one in await client.list_tools()]
        return script.build(tools, rules)


@pytest.mark.parametrize(("order", "outcome"), [("A", "ok"), ("unknown", "failed")])
async def test_the_servers_answer_is_heard_and_replayed(kind, log, order, outcome):
    shop = Shop()
    agent = await shop.agent(kind, "refund", order)
    await log.run(twice, "help")
    ((heard, text),) = agent.results
    assert (shop.calls, heard) == ([order], outcome)
    assert ("did A" if outcome == "ok" else "no such order") in text


@pytest.mark.paced
async def test_a_lost_answer_holds_the_run(kind, log):
    shop = Shop(silent=1)
    agent = await shop.agent(kind, "refund")
    with pytest.raises(RunHeld):
        await log.run(talk, "help")
    assert (shop.calls, agent.requests) == (["A"], 1)


@pytest.mark.paced
@pytest.mark.parametrize(("tool", "rules"), [("find", None), ("refund", {"refund": "resend"})])
async def test_a_read_only_tool_is_resent_and_so_is_one_with_that_rule(kind, log, tool, rules):
    shop = Shop(silent=1)
    agent = await shop.agent(kind, tool, rules=rules)
    await log.run(talk, "help")
    assert (shop.calls, agent.ever_heard) == (["A", "A"], {("ok", "did A")})
