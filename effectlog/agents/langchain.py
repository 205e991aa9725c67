"""The middleware for LangChain: ``create_agent(model, tools, middleware=[EffectlogMiddleware()])``."""

from __future__ import annotations

import json
import uuid
from contextlib import contextmanager
from functools import partial, wraps
from typing import TYPE_CHECKING, Annotated, Any, NotRequired

from effectlog._core.decorators.functions import is_async
from effectlog.agents.agent_run import AgentRun, Refusal, agent_runs, task_attempt
from effectlog.agents.recording import Tools, by_once, is_task, record, record_tool
from effectlog.errors import ConfigurationError

try:
    from langchain.agents.middleware.types import AgentMiddleware, AgentState, PrivateStateAttr
    from langchain_core.messages import ToolMessage
    from langchain_core.tools import ToolException
    from langgraph.config import get_config
    from langgraph.types import Command
    from pydantic import ValidationError
except ImportError as error:
    raise ImportError(
        "effectlog.agents.langchain needs the extra 'langchain': pip install langchain"
    ) from error

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from contextlib import AbstractContextManager

    from langchain.agents.middleware.types import ModelRequest
    from langchain.tools.tool_node import ToolCallRequest

    from effectlog._core.attempt.attempt import Attempt
    from effectlog.agents.recording import ToolRule

__all__ = ["EffectlogMiddleware"]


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
            ``"unrecorded"`` for a tool that runs in every attempt and calls effects itself.

    Raises:
        ConfigurationError: a rule is invalid; in a task, if the agent has a checkpointer.
    """

    state_schema = _State

    def __init__(self, *, tools: Mapping[str, ToolRule] | None = None) -> None:
        super().__init__()
        self._tools = Tools("EffectlogMiddleware", tools)

    def before_agent(self, state: Any, runtime: Any) -> dict[str, Any] | None:  # noqa: ARG002 - the hook's
        """Begin the agent's run."""
        if (attempt := task_attempt()) is None:
            return None
        config, handle = _config(), uuid.uuid4().hex
        prompt = [message.content for message in state["messages"] if message.type == "human"][-1:]
        given = [config["configurable"].get("thread_id"), len(state["messages"]), prompt]
        name = config.get("metadata", {}).get("lc_agent_name", "agent")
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
            return record(attempt, "agent.model", key, partial(handler, request))

    async def awrap_model_call(self, request: ModelRequest[Any], handler: Callable[..., Any]) -> Any:
        """Record the model's answer, or replay it."""
        if (attempt := task_attempt()) is None:
            return await handler(request)
        with _run_of(attempt, request.state).model_request() as key:
            return await record(attempt, "agent.model", key, partial(_awaited, handler, request))

    def wrap_tool_call(self, request: ToolCallRequest, handler: Callable[..., Any]) -> Any:
        """Call the tool by its rule, and report a refusal to the model."""
        if (attempt := task_attempt()) is None or request.tool is None:
            return handler(request)
        try:
            with _tool_call(attempt, request):
                return _message(request, self._call(attempt, request, handler, "func", "_run"))
        except Refusal as refusal:
            return _message(request, str(refusal), status="error")

    async def awrap_tool_call(self, request: ToolCallRequest, handler: Callable[..., Any]) -> Any:
        """Call the tool by its rule, and report a refusal to the model."""
        if (attempt := task_attempt()) is None or request.tool is None:
            return await handler(request)
        try:
            with _tool_call(attempt, request):
                fields = ("coroutine", "func", "_arun", "_run")
                return _message(
                    request, await self._call(attempt, request, partial(_awaited, handler), *fields)
                )
        except Refusal as refusal:
            return _message(request, str(refusal), status="error")

    def _call(self, attempt: Attempt, request: Any, handler: Callable[..., Any], *fields: str) -> Any:
        """Call the handler. ``fields`` are the places where a tool may keep the function that is called."""
        tool = request.tool
        field = next(field for field in fields if _own(tool, field))
        function = getattr(tool, field)
        rule = self._tools.rule(tool.name, function, read_only=_is_read_only(tool.metadata or {}))
        if is_task(function) or rule != "unrecorded":
            tool = tool.model_copy()
            changed = by_once(function) if is_task(function) else _with_doubts_raised(function, tool)
            object.__setattr__(tool, field, changed)  # The tool's class refuses to set a method.
            request = request.override(tool=tool)
        if rule == "unrecorded":
            return handler(request)
        schema, arguments = partial(_schema, tool), request.tool_call["args"]
        return record_tool(attempt, rule, tool.name, schema, arguments, partial(handler, request))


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
    return agent_runs(attempt)[state["effectlog_agent_run"]]


def _tool_call(attempt: Attempt, request: ToolCallRequest) -> AbstractContextManager[None]:
    answers = (one.tool_calls for one in reversed(request.state["messages"]) if one.type == "ai")
    this, *calls = [(one["id"], one["name"], one["args"]) for one in (request.tool_call, *next(answers, ()))]
    return _run_of(attempt, request.state).tool_call(attempt, this, calls)


def _schema(tool: Any) -> Any:
    schema = tool.tool_call_schema
    return schema if isinstance(schema, dict) else schema.model_json_schema()


def _with_doubts_raised(function: Callable[..., Any], tool: Any) -> Callable[..., Any]:
    """Hide from LangChain the errors that it would hand to the model though the tool may have acted."""

    @contextmanager
    def raising() -> Iterator[None]:
        try:
            yield
        except (ValidationError, ToolException) as error:
            no_answer = "mcp" in (tool.metadata or {}) and error.__cause__ is not None
            if no_answer or isinstance(error, ValidationError):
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


def _is_read_only(metadata: Mapping[str, Any]) -> bool:
    """Read the hint where ``langchain.mcp`` or ``langchain-mcp-adapters`` puts it."""
    hints = metadata.get("mcp", {}).get("tool", {}).get("annotations", metadata)
    return hints.get("read_only_hint", hints.get("readOnlyHint")) is True


def _message(request: ToolCallRequest, value: Any, status: str = "success") -> Any:
    """Return the answer to this call. A value from a person or a look-up becomes a message's content."""
    call = request.tool_call
    if isinstance(value, ToolMessage):  # Under a key of the user's, it may have been recorded for another id.
        same = value.tool_call_id == call["id"]
        return value if same else value.model_copy(update={"tool_call_id": call["id"], "id": None})
    if isinstance(value[0] if isinstance(value, list) and value else value, Command | ToolMessage):
        return value
    content = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
    return ToolMessage(content, tool_call_id=call["id"], name=call["name"], status=status)
