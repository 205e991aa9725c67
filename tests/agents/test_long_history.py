"""Danger: effectlog walks an agent's history, so that each turn of a chat costs more than the one before."""

import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from support.scripted_agents import CURRENT, scripted

import effectlog.agents
from effectlog import durable_task

FOLDER = str(Path(effectlog.agents.__file__).parent)
TOOL_ID = 4  # Python reserves other ids for debuggers, profilers and coverage.


@contextmanager
def executed_instructions():
    """Collect each instruction that any thread executes in ``effectlog.agents``."""
    executed, monitoring = [], sys.monitoring

    def note(code, offset):
        return executed.append(offset) if code.co_filename.startswith(FOLDER) else monitoring.DISABLE

    monitoring.use_tool_id(TOOL_ID, "instructions of a turn")
    monitoring.register_callback(TOOL_ID, monitoring.events.INSTRUCTION, note)
    monitoring.set_events(TOOL_ID, monitoring.events.INSTRUCTION)
    try:
        yield executed
    finally:
        monitoring.free_tool_id(TOOL_ID)


async def track(order: str) -> str:
    return "in Leeds"


@durable_task
async def turn(earlier: int) -> str:
    script = CURRENT[0]
    if script.kind == "langchain":
        history = [("user", "hello"), ("ai", "hello")] * earlier
        done = await script.agent.ainvoke({"messages": [*history, ("user", "help")]})
        return done["messages"][-1].content
    from pydantic_ai import ModelRequest, ModelResponse, TextPart

    history = [ModelRequest.user_text_prompt("hello"), ModelResponse([TextPart("hello")])] * earlier
    return (await script.agent.run("help", message_history=history)).output


@pytest.mark.parametrize("kind", ["pydantic-ai", "langchain"])
async def test_a_turn_does_no_work_for_each_earlier_message(log, kind):
    counts = []
    for earlier in (2, 200):
        script = scripted(kind, *[[]] * earlier, [("track", {"order": "a"})]).build([track])
        with executed_instructions() as executed:
            assert await log.run(turn, earlier) == "done"
        assert script.results == [("ok", "in Leeds")]
        counts.append(len(executed))
    assert 0 < counts[1] < counts[0] + 200  # A walk would take several instructions for each message.
