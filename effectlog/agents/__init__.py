"""Agents whose tool calls are made once: ``effectlog.agents.pydantic_ai`` and ``effectlog.agents.langchain``."""

from effectlog.agents.agent_run import tool_call_key

__all__ = ["tool_call_key"]
