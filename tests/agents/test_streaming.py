"""Danger: an answer stops streaming inside a task, and nothing tells the developer why."""

import logging

import pytest
from support.providers import task

pytestmark = pytest.mark.slow
WORDS = ["One ", "two ", "three"]


def pydantic_agent(written, handler=None):
    pytest.importorskip("pydantic_ai")
    from pydantic_ai import Agent
    from pydantic_ai.models.function import FunctionModel

    from effectlog.agents.pydantic_ai import EffectlogDurability

    async def words(messages, info):
        for word in WORDS:
            yield word
            written.append(word)

    durability = EffectlogDurability(event_stream_handler=handler)
    return Agent(FunctionModel(stream_function=words), name="support", capabilities=[durability])


def lines_in(caplog):
    return [line for line in caplog.messages if "in one piece" in line]


async def test_run_stream_waits_for_the_whole_answer_in_a_task_and_says_so_once(log, caplog):
    agent, written_before = pydantic_agent(written := []), []

    async def read() -> None:
        written.clear()
        async with agent.run_stream("Count") as result:
            written_before.append(len(written))
            await result.get_output()

    await read()
    assert lines_in(caplog) == []
    reads = task(read)
    for _ in range(2):
        await log.run(reads)
    assert written_before == [0, 3, 3]
    (line,) = lines_in(caplog)
    assert ("'support'" in line, "event_stream_handler=" in line) == (True, True)


async def test_the_line_is_printed_where_logging_is_not_configured(log, capsys, monkeypatch):
    agent = pydantic_agent([])

    async def read() -> None:
        async with agent.run_stream("Count") as result:
            await result.get_output()

    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        await log.run(task(read))
    assert "in one piece" in capsys.readouterr().err


async def test_the_advised_handler_gets_each_token_as_it_is_written(log, caplog):
    written, written_before = [], []

    async def handler(context, events) -> None:
        written_before.extend([len(written) async for one in events if one.event_kind.startswith("part_")])

    agent = pydantic_agent(written, handler)

    async def read() -> str:
        return (await agent.run("Count")).output

    assert await log.run(task(read)) == "".join(WORDS)
    assert (written_before[:3], lines_in(caplog)) == ([0, 1, 2], [])


async def test_langchains_astream_gives_the_tokens_one_by_one(log):
    pytest.importorskip("langchain")
    from langchain.agents import create_agent
    from langchain_core.language_models import GenericFakeChatModel

    from effectlog.agents.langchain import EffectlogMiddleware

    agent = create_agent(GenericFakeChatModel(messages=iter(["One two"])), middleware=[EffectlogMiddleware()])

    async def read() -> list[str]:
        stream = agent.astream({"messages": [("user", "Count")]}, stream_mode="messages")
        return [str(token.text) async for token, _ in stream]

    assert await log.run(task(read)) == ["One", " ", "two"]
