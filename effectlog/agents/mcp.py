"""Reads MCP's errors, and finds the MCP servers that a model's provider calls. Imports no MCP package."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

SERVER = "mcp_server:"
"""Begins the name of a provider's server in ``tools={…}``, as it does pydantic-ai's ``unique_id``."""
_LIKE_IS_ERROR = (-32601, -32602)
"""JSON-RPC's "method not found" and "invalid params". Servers send them also after a tool has acted."""


def rpc_error(error: BaseException | None) -> Any:
    """Return the JSON-RPC error that is the only cause of this one, or None."""
    if isinstance(error, BaseExceptionGroup):
        return rpc_error(error.exceptions[0]) if len(error.exceptions) == 1 else None
    if error is None or type(error).__name__ in ("MCPError", "McpError"):
        return getattr(error, "error", None)
    return rpc_error(error.__cause__)


def reported_failure(error: Exception) -> str | None:
    """Return the text of a protocol error that counts as a result with ``isError``, or None."""
    reported = rpc_error(error)
    return f"The call failed: {reported.message}" if getattr(reported, "code", 0) in _LIKE_IS_ERROR else None


def servers_in(value: object) -> Iterator[str]:
    """Yield the servers that a request's tools or settings offer, in OpenAI's or Anthropic's form."""
    if isinstance(value, dict):
        if value.get("type") in ("mcp", "mcp_toolset"):
            yield f"{SERVER}{value.get('server_label') or value.get('mcp_server_name')}"
        yield from (f"{SERVER}{server.get('name')}" for server in value.get("mcp_servers") or ())
        value = [value.get(name) for name in ("tools", "openai_native_tools", "extra_body", "model_kwargs")]
    if isinstance(value, list | tuple):
        for part in value:
            yield from servers_in(part)
