"""Danger: a model request is resent, and the provider calls an MCP server's tool again."""

import socket
from types import SimpleNamespace

import pytest
from support.providers import question_of
from support.scripted_agents import AT_ONCE, CURRENT, held, resumed, scripted, talk

from effectlog import (
    Applied,
    ConfigurationError,
    NotApplied,
    RunFailed,
    current_attempt,
    durable_task,
    effect,
)
from effectlog.agents.mcp import servers_in

URL = "http://localhost/mcp"


def offering(kind, rules=None):
    """An agent whose first request fails."""
    script = scripted(kind, fails_at={1})
    if kind != "pydantic-ai":
        return script.build([{"type": "mcp", "server_label": "bank", "server_url": URL}], rules)
    from pydantic_ai import MCPServerTool
    from pydantic_ai.capabilities import NativeTool

    return script.build(rules=rules, outer=[NativeTool(MCPServerTool(id="bank", url=URL))])


@pytest.mark.parametrize(
    ("decision", "outcome"),
    [(Applied("Paid."), ("Paid.", 1)), (Applied({"id": 7}), ('{"id": 7}', 1)), (NotApplied(), ("done", 2))],
)
async def test_the_request_waits_for_a_person(kind, log, decision, outcome):
    agent = offering(kind, {"mcp_server:other": "resend"})
    await log.resolve(*await held(log), decision, by="ann")
    assert (await resumed(log), agent.requests) == outcome


async def test_a_text_is_accepted_though_earlier_responses_have_the_frameworks_form(kind, log):
    offering(kind).fails_at = {2}
    await log.run(talk, "help")
    await log.resolve(*await held(log), Applied("Paid."), by="ann")
    assert await resumed(log) == "Paid."


async def test_a_rule_allows_the_resend_and_nothing_else(kind, log):
    agent = offering(kind, {"mcp_server:bank": "resend"})
    assert (await log.run(talk, "help"), agent.requests) == ("done", 2)
    with pytest.raises(ConfigurationError, match="'hold' or 'resend'"):
        offering(kind, {"mcp_server:bank": effect(key="bank", approval="Pay?")})


@pytest.fixture
def client(monkeypatch):
    """The client of each scripted model. It resends, as OpenAI's SDK does by default."""
    client = SimpleNamespace(max_retries=2)
    monkeypatch.setattr(pytest.importorskip("pydantic_ai.models").Model, "client", client, raising=False)
    chat_model = pytest.importorskip("langchain_core.language_models").BaseChatModel
    monkeypatch.setattr(chat_model, "root_client", client, raising=False)
    return client


async def test_a_model_that_resends_by_itself_is_refused_until_that_is_off(kind, log, client):
    agent = offering(kind)
    agent.fails_at = set()
    with pytest.raises(RunFailed, match="max_retries=0 and use no FallbackModel, then retry") as failed:
        await resumed(log)
    run = await log.get_run(failed.value.run_id)
    assert (agent.requests, len((await run.record()).attempts)) == (0, 1)
    client.max_retries = 0
    await run.retry()
    assert (await resumed(log), agent.requests) == ("done", 1)


@pytest.mark.usefixtures("client")
async def test_it_is_not_refused_under_the_rule_resend_or_without_a_server(kind, log):
    offering(kind, {"mcp_server:bank": "resend"})
    assert await log.run(talk, "help") == "done"
    scripted(kind).build()
    assert await log.run(talk, "help") == "done"


async def test_a_request_that_was_made_before_is_held_and_replayed_with_any_client(kind, log, client):
    agent, client.max_retries = offering(kind), 0
    doubt = await held(log)
    client.max_retries = 2
    await log.resolve(*doubt, Applied("Paid."), by="ann")
    assert (await resumed(log), agent.requests) == ("Paid.", 1)


async def test_a_refused_connection_is_no_doubt(kind, log):
    def refused(*_):
        del agent.answer
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            try:
                socket.create_connection(closed.getsockname())
            except OSError as error:
                raise RuntimeError("Connection error.") from error  # As providers' SDKs wrap it.

    agent = offering(kind)
    agent.fails_at, agent.answer = set(), refused
    assert await log.run(talk, "help") == "done"


@effect(key="invoice")
async def by_invoice() -> str:
    return "invoiced"


@durable_task(retry=AT_ONCE)
async def by_agent_or_invoice(prompt: str) -> str:
    if current_attempt().number == 1:
        await CURRENT[0].run(prompt)
        raise OSError("after the agent")
    return await by_invoice()


@pytest.mark.parametrize("step", ["model", "by_card"], ids=["the provider's tool", "the agent's tool"])
async def test_a_skipped_tool_call_counts_as_a_step_although_no_decorator_declares_it(kind, log, step):
    def by_card() -> str:
        return "paid"

    agent = offering(kind) if step == "model" else scripted(kind, [("by_card", {})]).build([by_card])
    agent.fails_at = set()
    question = await question_of(log, by_agent_or_invoice, "help")
    assert (question.effect_key, question.missed.endswith(f"/{step}'")) == ("invoice", True)


def test_servers_are_found_in_settings_but_not_in_a_tools_schema():
    given = [
        {"mcp_servers": [{"type": "url", "name": "a"}]},
        {"type": "mcp_toolset", "mcp_server_name": "b"},
        {"extra_body": {"tools": [{"type": "mcp", "server_label": "c"}, {"type": "web_search"}]}},
        {"type": "function", "parameters": {"type": "mcp"}},
    ]
    assert list(servers_in(given)) == ["mcp_server:a", "mcp_server:b", "mcp_server:c"]
