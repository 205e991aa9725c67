"""Danger: a model's stream just stops, and "Your refund was not made." is recorded as "Your refund was"."""

import json
from contextlib import suppress

import pytest
from support.model_server import agent_of, read_events, sdk_model
from support.moved_time import HOUR, MovedTime
from support.peers import in_thread
from support.providers import task
from support.streaming_server import (
    APIS,
    DONE,
    WORDS,
    StreamingServer,
    answer,
    as_bedrock_frame,
    chunk,
    event,
)

from effectlog import NotApplied, Retry, RunFailed, effect
from effectlog.agents import tool_call_key

pytestmark = pytest.mark.slow
WHOLE = "".join(WORDS)
SDKS_DEFAULT_RETRIES = 2
each_api = pytest.mark.parametrize("api", APIS)


@pytest.fixture
def server():
    with in_thread(StreamingServer()) as serving:
        yield serving


def model_of(kind, api, server, *, stream=True):
    sdk = "anthropic" if api == "messages" else "openai"
    model = sdk_model(kind, sdk, server, stream=stream, retries=SDKS_DEFAULT_RETRIES).model
    if api == "responses" and kind == "pydantic-ai":
        from pydantic_ai.models.openai import OpenAIResponsesModel

        return OpenAIResponsesModel("model", provider=model.provider)
    if api == "responses":
        model.use_responses_api = True
    return model


def asking(kind, model, tools=(), handler=read_events):
    return agent_of(
        kind, model, tools, **({"event_stream_handler": handler} if kind == "pydantic-ai" else {})
    )


async def worked(log, ask, attempts=2):
    async def body() -> str:
        return await ask()

    declared = task(body, Retry(max_attempts=attempts, delay=0))
    run = await log.enqueue(declared)
    async with log.worker(tasks=[declared]):
        with suppress(RunFailed):
            await run.result()
    return await run.record()


def refund_tool():
    """Return a tool that even a call without its arguments would reach, and the amounts that it got."""
    refunded = []

    @effect(key=tool_call_key, in_doubt="hold")
    def refund(cents: int = 0) -> None:
        """Refund the order."""
        refunded.append(cents)

    return refund, refunded


EARLY = {
    "before any event": lambda api: [],
    "before the text": lambda api: answer(api, 1),
    "in the text": lambda api: answer(api, 2),
    "in an event": lambda api: [*answer(api, 2), answer(api)[len(answer(api, 2))][:-20]],
    "after the text": lambda api: answer(api, 3),
    "in a tool call": lambda api: answer(api, 2, tool=True),
    "after a tool call": lambda api: answer(api, 3, tool=True),
}


@pytest.mark.gate_runs("*-last chunk", "*-in the text-*")
@pytest.mark.parametrize("ending", ["last chunk", "close", "cut"])
@pytest.mark.parametrize("place", EARLY)
@each_api
async def test_a_stream_that_ends_early_is_resent_and_calls_no_tool(kind, log, server, api, place, ending):
    refund, refunded = refund_tool()
    server.streams, server.first_ending = [EARLY[place](api), answer(api)], ending
    record = await worked(log, asking(kind, model_of(kind, api, server), [refund]))
    assert (record.result, refunded, server.requests) == (WHOLE, [], 2)


@pytest.mark.parametrize("ending", ["last chunk", "cut"])
@each_api
async def test_a_stream_that_ends_early_may_be_billed(kind, log, server, api, ending):
    server.streams, server.first_ending = [answer(api, 2)], ending
    record = await worked(log, asking(kind, model_of(kind, api, server)), attempts=1)
    assert (record.state, [one.in_doubt for one in record.effects]) == ("failed", [True])


ENOUGH = {
    "chat with both marks": answer("chat"),
    "chat with only a finish reason": answer("chat")[:-1],
    "chat with only DONE": [*answer("chat", 3), DONE],
    "chat at the limit of tokens": [*answer("chat", 3), chunk("length")],
    "chat with usage last": [*answer("chat")[:-1], chunk().replace('"choices": [', '"choices": [], "x": [')],
    "chat with comments": [": keep-alive\n\n", *answer("chat")],
    "responses as usual": answer("responses"),
    "responses at the limit of tokens": [
        one.replace("completed", "incomplete") for one in answer("responses")
    ],
    "messages with both marks": answer("messages"),
    "messages with only a stop reason": answer("messages")[:-1],
    "messages with only message_stop": [*answer("messages", 3), answer("messages")[-1]],
    "messages with an empty ping": ["event: ping\n\n", *answer("messages")],
}


@pytest.mark.parametrize("stream", ENOUGH)
async def test_any_end_mark_is_enough(kind, log, server, stream):
    server.streams = [ENOUGH[stream]]
    record = await worked(log, asking(kind, model_of(kind, stream.split()[0], server)))
    assert (record.result, server.requests) == (WHOLE, 1)


@each_api
async def test_a_whole_tool_call_is_made_once(kind, log, server, api):
    refund, refunded = refund_tool()
    server.streams = [answer(api, tool=True), answer(api, 2), answer(api)]
    record = await worked(log, asking(kind, model_of(kind, api, server), [refund]))
    assert (record.result, refunded, server.requests) == (WHOLE, [1999], 3)


NO_END = {
    "abort": [chunk("abort"), DONE],
    "error": [chunk("error"), DONE],
    "insufficient_system_resource": [chunk("insufficient_system_resource"), DONE],
    "an empty reason": [chunk("")],
    "marks in the text": [chunk(content=DONE), chunk(content=json.dumps({"finish_reason": "stop"}))],
}


@pytest.mark.parametrize("end", NO_END)
async def test_what_only_looks_like_an_end_mark_is_none(kind, log, server, end):
    server.streams = [answer("chat", 2) + NO_END[end], answer("chat")]
    record = await worked(log, asking(kind, model_of(kind, "chat", server)))
    assert (record.result, server.requests) == (WHOLE, 2)


@each_api
@pytest.mark.parametrize("way", ["run_stream", "run_stream_events", "messages", "events"])
async def test_each_way_to_stream_gets_the_whole_answer(log, server, api, way):
    if way.startswith("run_stream"):
        model = model_of("pydantic-ai", api, server)
        from pydantic_ai import Agent

        from effectlog.agents.pydantic_ai import EffectlogDurability

        agent = Agent(model, name="support", capabilities=[EffectlogDurability()])
    else:
        model = model_of("langchain", api, server)
        from langchain.agents import create_agent

        from effectlog.agents.langchain import EffectlogMiddleware

        model.streaming = False  # The caller's way alone makes it stream.
        model.model_fields_set.discard("streaming")
        agent, given = create_agent(model, middleware=[EffectlogMiddleware()]), {"messages": ["help"]}

    async def ask():
        if way == "run_stream":
            async with agent.run_stream("help") as streamed:
                return await streamed.get_output()
        if way == "run_stream_events":
            async with agent.run_stream_events("help") as events:
                return [one async for one in events][-1].result.output
        if way == "messages":
            return "".join([one.text async for one, _ in agent.astream(given, stream_mode="messages")])
        last = [one async for one in agent.astream_events(given)][-1]
        return str(last["data"]["output"]["messages"][-1].text)

    server.streams = [answer(api, 2), answer(api)]
    assert ((await worked(log, ask)).result, server.requests) == (WHOLE, 2)


@pytest.mark.parametrize("cloud", ["vertex", "bedrock"])
async def test_anthropics_streams_from_a_cloud_need_their_end_too(log, server, cloud):
    model = model_of("langchain", "messages", server)
    import anthropic

    server.streams = [answer("messages", 2), answer("messages")]
    if cloud == "vertex":
        client = anthropic.AnthropicVertex(region="a", project_id="b", access_token="c", base_url=server.url)
    else:
        pytest.importorskip("botocore")
        client = anthropic.AnthropicBedrock(aws_region="a", api_key="b", base_url=server.url)
        server.streams = [list(map(as_bedrock_frame, stream)) for stream in server.streams]
    with client:
        model = type(model)(model="model", streaming=True, client=client)
        record = await worked(log, asking("langchain-sync", model))
    assert (record.result, server.requests) == (WHOLE, 2)


def by_ollama(words, **end):
    return json.dumps({"model": "model", "message": {"role": "assistant", "content": words}, **end}) + "\n"


@pytest.mark.parametrize("kind", ["langchain", "langchain-sync"])
@pytest.mark.parametrize(
    ("provider", "twist"), [("mistralai", ""), ("mistralai", "error"), ("ollama", ""), ("ollama", "bound")]
)
async def test_langchains_models_without_a_check_of_their_own_get_one(kind, log, server, provider, twist):
    module = pytest.importorskip(f"langchain_{provider}")
    if provider == "ollama":
        model = module.ChatOllama(model="model", base_url=server.url)
        lines = [*(by_ollama(words, done=False) for words in WORDS), by_ollama("", done=True)]
        server.streams = [lines[:1], lines]
    else:
        model = module.ChatMistralAI(model="model", api_key="key", base_url=server.url, streaming=True)
        server.streams = [answer("chat", 2) + NO_END.get(twist, []), answer("chat")]
    model = model.bind(stop=["\n\n"]) if twist == "bound" else model
    assert ((await worked(log, asking(kind, model))).result, server.requests) == (WHOLE, 2)


async def test_groqs_streams_need_their_end_too(log, server):
    groq = pytest.importorskip("pydantic_ai.providers.groq")
    provider = groq.GroqProvider(api_key="key", base_url=server.url)
    model = pytest.importorskip("pydantic_ai.models.groq").GroqModel("model", provider=provider)
    server.streams = [answer("chat", 2), answer("chat")]
    assert ((await worked(log, asking("pydantic-ai", model))).result, server.requests) == (WHOLE, 2)


async def test_langchains_cache_keeps_no_part_of_an_answer(log, server):
    model = model_of("langchain", "chat", server)
    model.cache = pytest.importorskip("langchain_core.caches").InMemoryCache()
    server.streams = [answer("chat", 2), answer("chat")]
    assert (await worked(log, asking("langchain", model))).result == WHOLE


@each_api
async def test_a_handler_that_reads_no_event_breaks_no_stream(log, server, api):
    async def handler(context, events):
        pass

    server.streams = [answer(api)]
    record = await worked(log, asking("pydantic-ai", model_of("pydantic-ai", api, server), handler=handler))
    assert (record.result, server.requests) == (WHOLE, 1)


async def test_a_handlers_own_stream_needs_no_end_mark(log, server):
    model, drawn = model_of("pydantic-ai", "chat", server), []

    async def handler(context, events):
        await read_events(context, events)
        drawn.extend([one.type async for one in await model.client.images.generate(prompt="a", stream=True)])

    server.streams = [answer("chat"), [event({"type": "image_generation.completed"})]]
    record = await worked(log, asking("pydantic-ai", model, handler=handler))
    assert (record.result, drawn, server.requests) == (WHOLE, ["image_generation.completed"], 2)


@pytest.mark.parametrize("api", ["responses", "messages"])
async def test_a_gateways_done_ends_no_answer_of_another_api(kind, log, server, api):
    server.streams = [[*answer(api, 2), DONE], [*answer(api), DONE]]
    record = await worked(log, asking(kind, model_of(kind, api, server)))
    assert (record.result, server.requests) == (WHOLE, 2)


@each_api
async def test_a_fallback_model_takes_over_from_an_empty_stream(log, server, api):
    models = [model_of("pydantic-ai", api, server) for _ in range(2)]
    both = pytest.importorskip("pydantic_ai.models.fallback").FallbackModel(*models)
    server.streams = [[], answer(api)]
    record = await worked(log, asking("pydantic-ai", both), attempts=1)
    assert (record.result, server.requests) == (WHOLE, 2)


async def test_pydantic_ais_own_finding_counts_for_a_stream_that_is_not_watched(log, server, monkeypatch):
    monkeypatch.setattr("effectlog.agents.streams._ANSWERS", ())
    server.streams = [answer("messages", 2), answer("messages")]
    record = await worked(log, asking("pydantic-ai", model_of("pydantic-ai", "messages", server)))
    assert (record.result, server.requests) == (WHOLE, 2)


async def test_outside_a_task_the_sdk_is_unchanged(kind, server):
    server.streams = [answer("chat", 2)]
    assert await asking(kind, model_of(kind, "chat", server))() == WORDS[0]


async def test_a_server_without_end_marks_holds_the_run_which_finishes_by_the_messages_advice(
    kind, server, tmp_path
):
    server.streams = [answer("chat", 3)]
    model, clock = model_of(kind, "chat", server), MovedTime(str(tmp_path / "moved.db"), tmp_path)
    ask = asking(kind, model)

    async def body() -> str:
        return await ask()

    declared = task(body, Retry.patient(jitter=0))
    async with clock.log() as log, log.worker(tasks=[declared]):
        run = await log.enqueue(declared)
        await clock.work(log, 2 * HOUR)
        record = await run.record()
        (request,) = record.effects
        assert (record.state, server.requests) == ("held", 12)
        if kind == "pydantic-ai":
            assert "agent.run() without an event_stream_handler" in request.error.message
            ask = agent_of(kind, model)
        else:
            assert "streaming=False" in request.error.message
            ask = agent_of(kind, model_of(kind, "chat", server, stream=False))
        await log.resolve(run.id, request.key, NotApplied(), by="ann")
        await clock.work(log)
        assert ((await run.record()).result, server.requests) == (WHOLE, 13)
