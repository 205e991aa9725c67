"""Agents whose tool calls are made once: see the modules ``pydantic_ai`` and ``langchain``."""

from effectlog.agents.agent_run import tool_call_key

__all__ = ["tool_call_key"]
