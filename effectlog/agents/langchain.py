"""The middleware for LangChain: ``create_agent(model, tools, middleware=[EffectlogMiddleware()])``."""

from __future__ import annotations

import json
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial, wraps
from typing import Annotated, Any, NotRequired

from effectlog._base.internals.of_clients import is_a
from effectlog._base.model import MODEL_REQUEST
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.decorators.functions import is_async
from effectlog.agents.agent_run import AgentRun, Refusal, agents_of, task_attempt, warn_if_in_tool
from effectlog.agents.mcp import reported_failure, rpc_error, servers_in
from effectlog.agents.recording import (
    McpCall,
    ToolRule,
    Tools,
    as_text,
    by_once,
    is_task,
    record,
    record_tool,
)
from effectlog.agents.streams import GAVE_UP, ended_early
from effectlog.errors import ConfigurationError

try:
    from langchain.agents.middleware.types import (
        AgentMiddleware,
        AgentState,
        ModelRequest,
        ModelResponse,
        PrivateStateAttr,
    )
    from langchain.tools.tool_node import ToolCallRequest
    from langchain_core.messages import AIMessage, ToolMessage
    from langchain_core.tools import ToolException
    from langgraph.config import get_config
    from langgraph.types import Command
    from pydantic import ValidationError
except ImportError as error:
    raise ImportError(
        "effectlog.agents.langchain needs the extra 'langchain': pip install langchain"
    ) from error


__all__ = ["EffectlogMiddleware"]

_END_FIELDS = {"langchain_mistralai.ChatMistralAI": "finish_reason", "langchain_ollama.ChatOllama": "done"}
"""For each model that reads its stream without a check, the metadata that every whole answer has."""


class _State(AgentState[Any]):
    effectlog_agent_run: NotRequired[Annotated[str, PrivateStateAttr]]


class EffectlogMiddleware(AgentMiddleware[Any, Any]):
    """Makes an agent's run durable if it runs in a durable task. Elsewhere the agent runs as usual.

    Put it last in the list, because a replay skips the middleware that follows it. Model requests are effects
    that may be resent. A tool over an effect keeps its own key, policy and approval. A tool over a durable
    task runs by ``once``. Any other tool is recorded as an effect, which is resent if its MCP server calls it
    read-only and is otherwise held in doubt. A rejection, a final error and a conflict reach the model as a
    tool message with the status ``error``. A doubt never does.

    Args:
        tools: rules by tool name: ``"hold"``, ``"resend"``, ``effect(key=..., ...)`` without a function, or
            ``"unrecorded"`` for a tool that runs in every attempt and calls effects itself. A model request
            that lets the provider call an MCP server is held in doubt, unless ``"mcp_server:NAME"`` has the
            rule ``"resend"``.

    Raises:
        ConfigurationError: a rule is invalid; in a task, if the agent has a checkpointer.
    """

    state_schema = _State

    def __init__(self, *, tools: Mapping[str, ToolRule] | None = None) -> None:
        super().__init__()
        self._tools = Tools("EffectlogMiddleware", tools)

    def before_agent(self, state: Any, runtime: Any) -> dict[str, Any] | None:  # noqa: ARG002 - the hook's
        """Begin the agent's run."""
        name = get_config().get("metadata", {}).get("lc_agent_name", "agent")
        if (attempt := task_attempt()) is None:
            warn_if_in_tool(name)
            return None
        config, handle = _config(), uuid.uuid4().hex
        prompt = next(([one.content] for one in reversed(state["messages"]) if one.type == "human"), [])
        given = [config["configurable"].get("thread_id"), len(state["messages"]), prompt]
        AgentRun(attempt, handle, name, json.dumps(given, default=str)).begin(attempt)
        return {"effectlog_agent_run": handle}

    async def abefore_agent(self, state: Any, runtime: Any) -> dict[str, Any] | None:
        """Begin the agent's run, without a thread."""
        return self.before_agent(state, runtime)

    def wrap_model_call(self, request: ModelRequest[Any], handler: Callable[..., Any]) -> Any:
        """Record the model's answer, or replay it."""
        if (attempt := task_attempt()) is None:
            return handler(request)
        with _run_of(attempt, request.state).model_request() as key:
            return _response(self._request(attempt, key, request, lambda: _whole(request, handler(request))))

    async def awrap_model_call(self, request: ModelRequest[Any], handler: Callable[..., Any]) -> Any:
        """Record the model's answer, or replay it."""
        if (attempt := task_attempt()) is None:
            return await handler(request)

        async def ask() -> Any:
            return _whole(request, await handler(request))

        with _run_of(attempt, request.state).model_request() as key:
            return _response(await self._request(attempt, key, request, ask))

    def _request(self, attempt: Attempt, key: str, request: Any, ask: Callable[[], Any]) -> Any:
        model = request.model
        own = vars(getattr(model, "bound", model)), getattr(model, "kwargs", None)
        servers = list(servers_in([request.tools, request.model_settings, own]))
        options = self._tools.model_options(attempt, key, servers, model)
        return record(attempt, MODEL_REQUEST, key, ask, **options)

    def wrap_tool_call(self, request: ToolCallRequest, handler: Callable[..., Any]) -> Any:
        """Call the tool by its rule, and report a refusal to the model."""
        if (attempt := task_attempt()) is None or request.tool is None:
            return handler(request)
        try:
            with _tool_call(attempt, request):
                value, mcp = self._call(attempt, request, handler, "func", "_run")
                return _message(request, value, mcp)
        except Refusal as refusal:
            return _message(request, str(refusal), status="error")

    async def awrap_tool_call(self, request: ToolCallRequest, handler: Callable[..., Any]) -> Any:
        """Call the tool by its rule, and report a refusal to the model."""
        if (attempt := task_attempt()) is None or request.tool is None:
            return await handler(request)
        try:
            with _tool_call(attempt, request):
                fields = ("coroutine", "func", "_arun", "_run")
                value, mcp = self._call(attempt, request, partial(_awaited, handler), *fields)
                return _message(request, await value, mcp)
        except Refusal as refusal:
            return _message(request, str(refusal), status="error")

    def _call(self, attempt: Attempt, request: Any, handler: Callable[..., Any], *fields: str) -> Any:
        """Return the handler's value and any McpCall. ``fields`` are where a tool may keep its function."""
        tool = request.tool
        field = next(field for field in fields if _own(tool, field))
        function = getattr(tool, field)
        read_only = _has_hint(tool, "read_only_hint", "readOnlyHint")
        rule = self._tools.rule(tool.name, function, read_only=read_only)
        schema, arguments = partial(_schema, tool), request.tool_call["args"]
        hinted = read_only or _has_hint(tool, "idempotent_hint", "idempotentHint")
        is_mcp = (
            "mcp" in (tool.metadata or {}) or _of_adapter(function) or _of_adapter(tool.handle_tool_error)
        )
        risky = is_mcp and not self._tools.may_repeat(tool.name, hinted=hinted)
        mcp = McpCall(schema(), arguments) if risky else None
        if is_task(function) or rule != "unrecorded":
            tool = tool.model_copy()
            changed = by_once(function) if is_task(function) else _with_doubts_raised(function, tool, mcp)
            object.__setattr__(tool, field, changed)  # The tool's class refuses to set a method.
            request = request.override(tool=tool)
        if rule == "unrecorded":
            return handler(request), None
        return record_tool(attempt, rule, tool.name, schema, arguments, partial(handler, request)), mcp


def _config() -> Any:
    """Return the graph's configuration. Raise if a checkpoint could start an attempt in another state."""
    config = get_config()
    if config["configurable"].get("__pregel_checkpointer"):
        raise ConfigurationError(
            "an agent with EffectlogMiddleware has a checkpointer, or inherits its graph's. A checkpoint "
            "would start the next attempt in another state, and tools would be called again. Remove it, pass "
            "the history in 'messages', and use approval= in place of an interrupt; or keep it outside the "
            "task, in a graph whose node enqueues the task for a worker"
        )
    return config


def _run_of(attempt: Attempt, state: Mapping[str, Any]) -> AgentRun:
    _config()  # An agent that resumes from a checkpoint has skipped ``before_agent``.
    return agents_of(attempt).runs[state["effectlog_agent_run"]]


def _tool_call(attempt: Attempt, request: ToolCallRequest) -> AbstractContextManager[None]:
    answers = (one.tool_calls for one in reversed(request.state["messages"]) if one.type == "ai")
    this, *calls = [(one["id"], one["name"], one["args"]) for one in (request.tool_call, *next(answers, ()))]
    return _run_of(attempt, request.state).tool_call(attempt, this, calls)


def _schema(tool: Any) -> Any:
    schema = tool.tool_call_schema
    return schema if isinstance(schema, dict) else schema.model_json_schema()


def _with_doubts_raised(function: Callable[..., Any], tool: Any, mcp: McpCall | None) -> Callable[..., Any]:
    """Hide from LangChain the errors that it would hand to the model though the tool may have acted."""

    @contextmanager
    def raising() -> Iterator[None]:
        if mcp is not None:
            mcp.check()
        try:
            yield
        except Exception as error:
            # Any other function may have acted before it called the server, and its repeat would not be held.
            if _of_adapter(function) and (text := reported_failure(error)):
                tool.handle_tool_error = True  # On this call's copy. An adapter handles only its own class.
                raise ToolException(text) from error
            no_answer = rpc_error(error) or (error.__cause__ and (mcp or _of_adapter(error)))
            if isinstance(error, ValidationError) or (isinstance(error, ToolException) and no_answer):
                raise RuntimeError(f"tool {tool.name!r} has no result: {error}") from error
            raise

    @wraps(function)
    async def call(*args: Any, **kwargs: Any) -> Any:
        with raising():
            return await function(*args, **kwargs)

    return call if is_async(function) else raising()(function)


async def _awaited(handler: Callable[..., Any], request: object) -> Any:
    return await handler(request)


def _own(tool: Any, field: str) -> bool:
    """Whether the tool has this function. The ``_arun`` that a tool inherits only calls ``_run``."""
    function = getattr(tool, field, None)
    return function is not None and getattr(function, "__qualname__", "") != "BaseTool._arun"


def _of_adapter(value: object) -> bool:
    """Whether an MCP adapter defines this function or error. A tool's metadata may be empty."""
    return str(getattr(value, "__module__", "")).startswith(("langchain.mcp.", "langchain_mcp_adapters."))


def _has_hint(tool: Any, *spellings: str) -> bool:
    """Read the hint where ``langchain.mcp`` or ``langchain-mcp-adapters`` puts it."""
    metadata = tool.metadata or {}
    hints = metadata.get("mcp", {}).get("tool", {}).get("annotations", metadata)
    return any(hints.get(name) is True for name in spellings)


def _whole(request: Any, response: Any) -> Any:
    """Return the model's response. Raise if its stream has ended before the answer did."""
    model = getattr(request.model, "bound", request.model)
    for field in (field for name, field in _END_FIELDS.items() if is_a(model, name)):
        ends = (one.response_metadata.get(field) for one in response.result)
        if not any(end and end not in GAVE_UP for end in ends):
            raise ended_early()
    return response


def _response(value: Any) -> Any:
    """Return the model's response. A value from a person becomes its text."""
    is_json = isinstance(value, str | int | float | list | dict | None)
    return ModelResponse([AIMessage(as_text(value))]) if is_json else value


def _message(
    request: ToolCallRequest, value: Any, mcp: McpCall | None = None, status: str = "success"
) -> Any:
    """Return the answer to this call. A value from a person or a look-up becomes a message's content."""
    call = request.tool_call
    if mcp is not None:
        mcp.note(failed=isinstance(value, ToolMessage) and value.status == "error")
    if isinstance(value, ToolMessage):  # Under a key of the user's, it may have been recorded for another id.
        same = value.tool_call_id == call["id"]
        return value if same else value.model_copy(update={"tool_call_id": call["id"], "id": None})
    if isinstance(value[0] if isinstance(value, list) and value else value, Command | ToolMessage):
        return value
    return ToolMessage(as_text(value), tool_call_id=call["id"], name=call["name"], status=status)
