"""A model's provider over HTTP, in OpenAI's and Anthropic's forms, and agents that call it by the real SDKs.

The model calls the first tool that it is offered, and answers "done" once it has that tool's result.
"""

from __future__ import annotations

import asyncio
import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from support.peers import in_thread

SDKS = ["openai", "anthropic"]
_ERRORS = {
    "400": ("invalid_request_error", "Your credit balance is too low."),
    "401": ("authentication_error", "The key is revoked."),
    "429": ("rate_limit_error", "Too many requests."),
    "quota": ("insufficient_quota", "You have exceeded your quota."),
    "529": ("overloaded_error", "Overloaded"),
}


class ModelServer(ThreadingHTTPServer):
    """Its trouble is a status, "quota", "refused", "timeout", "closed", "no json", or one of a stream.

    After "hang", it answers 504 once ``go_on`` is set. A stream is "cut", or has an "error event".
    """

    def __init__(self, now: Callable[[], float] = time.time) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.now, self.outage, self.up_at = now, "", 0.0
        self.next: list[str] = []
        """The troubles of the next requests, in place of the outage. "" is an answer."""
        self.requests: list[float] = []
        """When each has arrived."""
        self.hanging, self.go_on = threading.Event(), threading.Event()
        self.closed = socket.socket()
        self.closed.bind(("127.0.0.1", 0))  # It never listens, so it refuses.

    def go_down(self, outage: str, seconds: float = 1e9) -> None:
        self.outage, self.up_at = outage, self.now() + seconds

    @property
    def trouble(self) -> str:
        return self.next[0] if self.next else self.outage if self.now() < self.up_at else ""

    @property
    def url(self) -> str:
        listener = self.closed if self.trouble == "refused" else self.socket
        return f"http://127.0.0.1:{listener.getsockname()[1]}"


@contextmanager
def model_server(now: Callable[[], float] = time.time) -> Iterator[ModelServer]:
    with in_thread(ModelServer(now)) as server, server.closed:
        try:
            yield server
        finally:
            server.go_on.set()


class _Handler(BaseHTTPRequestHandler):
    server: ModelServer

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        trouble, self.server.next[:1] = self.server.trouble, []
        self.server.requests.append(self.server.now())
        with suppress(OSError):
            if trouble == "hang":
                self.server.hanging.set()
                self.server.go_on.wait()
                trouble = "504"
            if trouble == "timeout":
                self.rfile.read()
            elif trouble.isdigit() or trouble == "quota":
                self._send(429 if trouble == "quota" else int(trouble), json.dumps(_error(trouble)))
            elif trouble != "closed":
                self._answer(asked, trouble)

    def _answer(self, asked: dict[str, Any], trouble: str) -> None:
        if "count_tokens" in self.path:
            self._send(200, '{"input_tokens": 1}')
            return
        if self.path.endswith("/responses"):  # Only as far as its error events.
            error = {"code": trouble.partition(" ")[2], "message": "no"}
            failed = {"type": "response.failed", "response": {"id": "1", "output": [], "error": error}}
            event = failed if trouble.startswith("failed") else {"type": "error", **error}
            self._send(200, f"event: {event['type']}\ndata: {json.dumps(event)}\n\n", "text/event-stream")
            return
        tools = [name for one in asked.get("tools", ()) if (name := one.get("function", one).get("name"))]
        tool = tools[0] if tools and "call_1" not in json.dumps(asked["messages"]) else None
        whole, events = (_by_anthropic if "/messages" in self.path else _by_openai)(tool)
        if not asked.get("stream"):
            self._send(200, "{" if trouble == "no json" else json.dumps(whole), cut=trouble == "cut")
            return
        if trouble:
            events = [events[0], _error("529")] if trouble == "error event" else events[:1]
        lines = "".join(f"event: {one.get('type', '')}\ndata: {json.dumps(one)}\n\n" for one in events)
        self._send(200, lines, "text/event-stream", cut=trouble == "cut")

    def _send(self, status: int, text: str, kind: str = "application/json", *, cut: bool = False) -> None:
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(text) + cut))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        pass


def _error(trouble: str) -> dict[str, Any]:
    kind, message = _ERRORS.get(trouble, ("api_error", "No answer from upstream."))
    return {"type": "error", "error": {"type": kind, "code": kind, "message": message}}


def _by_openai(tool: str | None) -> tuple[Any, list[Any]]:
    """Return the whole answer, and its events in a stream."""
    call = {"index": 0, "id": "call_1", "type": "function", "function": {"name": tool, "arguments": "{}"}}
    message = {"role": "assistant", **({"tool_calls": [call]} if tool else {"content": "done"})}
    end = {"index": 0, "finish_reason": "tool_calls" if tool else "stop"}
    head = {"id": "1", "created": 1, "model": "model", "object": "chat.completion"}
    chunks = [{"index": 0, "delta": message}, end | {"delta": {}}]
    events = [head | {"object": "chat.completion.chunk", "choices": [one]} for one in chunks]
    return head | {"choices": [end | {"message": message}]}, events


def _by_anthropic(tool: str | None) -> tuple[Any, list[Any]]:
    call = {"type": "tool_use", "id": "call_1", "name": tool, "input": {}}
    end = {"stop_reason": "tool_use" if tool else "end_turn", "stop_sequence": None}
    usage = {"input_tokens": 1, "output_tokens": 1}
    head = {"id": "1", "type": "message", "role": "assistant", "model": "model", "usage": usage}
    text = {"type": "text", "text": "done"}
    delta = {"type": "input_json_delta", "partial_json": "{}"} if tool else text | {"type": "text_delta"}
    events = [
        {"type": "message_start", "message": head | {"content": []}},
        {"type": "content_block_start", "index": 0, "content_block": call if tool else text | {"text": ""}},
        {"type": "content_block_delta", "index": 0, "delta": delta},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": end, "usage": usage},
        {"type": "message_stop"},
    ]
    return head | end | {"content": [call if tool else text]}, events


@dataclass
class SdkModel:
    """A framework's model with its SDK's clients."""

    model: Any
    clients: list[Any]
    server: ModelServer

    def aim(self) -> None:
        """Follow the server's trouble. Only a silent server gets a short timeout."""
        from httpx2 import Timeout

        for client in self.clients:
            client.base_url = self.server.url
            client.timeout = Timeout(60, read=0.05 if self.server.trouble == "timeout" else 60)


def sdk_model(
    kind: str, sdk: str, server: ModelServer, *, stream: bool = False, retries: int = 0
) -> SdkModel:
    options = {"api_key": "key", "base_url": server.url, "max_retries": retries}
    if kind != "pydantic-ai":
        module = pytest.importorskip(f"langchain_{sdk}")
        if sdk == "openai":
            model = module.ChatOpenAI(model="model", streaming=stream, **options)
            return SdkModel(model, [model.root_client, model.root_async_client], server)
        model = module.ChatAnthropic(model="model", streaming=stream, **options)
        return SdkModel(model, [model._client, model._async_client], server)
    module = pytest.importorskip(sdk)
    models, providers = (pytest.importorskip(f"pydantic_ai.{one}.{sdk}") for one in ("models", "providers"))
    if sdk == "openai":
        client = module.AsyncOpenAI(**options)
        model = models.OpenAIChatModel("model", provider=providers.OpenAIProvider(openai_client=client))
    else:
        client = module.AsyncAnthropic(**options)
        model = models.AnthropicModel("model", provider=providers.AnthropicProvider(anthropic_client=client))
    return SdkModel(model, [client], server)


async def read_events(context: Any, events: Any) -> None:
    async for _ in events:
        pass


def agent_of(
    kind: str, model: Any, functions: Any = (), /, *, name: str = "support", outer: Any = (), **options: Any
) -> Callable[..., Any]:
    """Return an async function that asks a durable agent. ``options`` are for effectlog's adapter."""
    if kind == "pydantic-ai":
        from pydantic_ai import Agent

        from effectlog.agents.pydantic_ai import EffectlogDurability

        agent = Agent(
            model, name=name, tools=functions, capabilities=[*outer, EffectlogDurability(**options)]
        )

        async def run(prompt: str = "help") -> Any:
            return (await agent.run(prompt)).output

        return run

    from langchain.agents import create_agent

    from effectlog.agents.langchain import EffectlogMiddleware

    graph = create_agent(model, functions, name=name, middleware=[*outer, EffectlogMiddleware(**options)])

    async def invoke(prompt: str = "help") -> Any:
        given = {"messages": [("user", prompt)]}
        done = await (graph.ainvoke(given) if kind == "langchain" else asyncio.to_thread(graph.invoke, given))
        return str(done["messages"][-1].text)

    return invoke


def agent_with_mcp(kind: str, model: Any, rule: str) -> Callable[..., Any]:
    """Like ``agent_of``, for a model of Anthropic whose provider may call the MCP server "bank"."""
    url, rules = "http://localhost/mcp", {"mcp_server:bank": rule}
    if kind != "pydantic-ai":
        model.mcp_servers = [{"type": "url", "name": "bank", "url": url}]
        return agent_of(kind, model, tools=rules)
    from pydantic_ai import MCPServerTool
    from pydantic_ai.capabilities import NativeTool

    return agent_of(kind, model, outer=[NativeTool(MCPServerTool(id="bank", url=url))], tools=rules)
