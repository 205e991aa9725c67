"""Danger: a model's outage silences an agent or refunds an order, or its timeouts are billed all day."""

import asyncio
import subprocess
import sys
from contextlib import ExitStack

import pytest
from support import ROOT
from support.allowed_warnings import allows
from support.model_server import SDKS, agent_of, agent_with_mcp, model_server, read_events, sdk_model
from support.moved_time import HOUR, MINUTE, clock, log
from support.on_each_store import reached, store
from support.platforms import Process, kill
from support.polling import eventually
from support.providers import providers, send_async, task
from support.terminal import Terminal

from effectlog import Applied, NotApplied, Retry, durable_task, effect
from effectlog._core.context import attempt_or_none
from effectlog.agents import tool_call_key
from effectlog.clients.failures import http_status

__all__ = ["clock", "log", "providers", "store"]
pytestmark = pytest.mark.slow
PATIENT = Retry.patient(jitter=0)
each_sdk = pytest.mark.parametrize("sdk", SDKS)
on_sqlite = pytest.mark.parametrize("store", ["sqlite"], indirect=True)


@pytest.fixture
def server(clock):
    with model_server(clock.wall) as serving:
        yield serving


@pytest.fixture
def refunds(providers):
    """Return the tool, whose calls ``providers`` counts."""

    @effect(key=tool_call_key, in_doubt="hold")
    def refund() -> str:
        """Refund the order."""
        return providers.request("refund")

    return [refund]


def asking(kind, server, tools=(), sdk="openai", *, stream=False, retries=0, **options):
    model = sdk_model(kind, sdk, server, stream=stream, retries=retries)
    if stream and kind == "pydantic-ai":
        options.setdefault("event_stream_handler", read_events)
    run = agent_of(kind, model.model, tools, **options)

    async def ask() -> str:
        model.aim()
        return await run()

    return ask


async def worked(log, clock, body, retry=PATIENT, **options):
    """Return the record of a run that only a worker has executed, until it has ended or is held."""
    declared = task(body, retry, **options)
    run = await log.enqueue(declared)
    async with log.worker(tasks=[declared]):
        await clock.work(log)
    return await run.record()


def of_model(record):
    return next(one for one in record.effects if one.name == "agent.model")


# Attempts begin after 0, 1, 3, 7 ... 255 and 511 seconds, and then every five minutes.
FREE = {3 * MINUTE: ("succeeded", 9, 4), 2 * HOUR: ("succeeded", 33, 123)}
BILLED = {3 * MINUTE: ("succeeded", 9, 4), 2 * HOUR: ("held", 12, 63)}
TROUBLES = {
    "refused": FREE,
    "400": FREE,
    "429": FREE,
    "529": FREE,
    "504": BILLED,
    "cut": BILLED,
    "closed": BILLED,
    "timeout": BILLED,
}
"""For each length: the run's state, the requests for the model's first answer, and the minute of the last."""


@pytest.mark.gate_runs(
    "pydantic-ai-sqlite-openai-*-2h",
    "langchain-sqlite-anthropic-[4crt]*-2h",
    "langchain-sync-sqlite-openai-429-2h",
    "pydantic-ai-postgres-openai-504-3min",
)
@pytest.mark.parametrize("length", FREE, ids=["3min", "2h"])
@pytest.mark.parametrize("trouble", TROUBLES)
@each_sdk
async def test_each_trouble_takes_its_requests_and_minutes(
    kind, log, clock, server, providers, refunds, sdk, trouble, length
):
    state, requests, minute = TROUBLES[trouble][length]
    ask = asking(kind, server, refunds, sdk, stream=trouble == "cut")
    server.go_down(trouble, length)
    record = await worked(log, clock, ask)
    answered = state == "succeeded"
    assert (record.state, of_model(record).requests) == (state, requests)
    assert len(server.requests) == (1 if trouble == "refused" else requests) + answered
    assert (
        minute <= (server.requests[-1] - server.up_at + length) / MINUTE < minute + 2
    )  # The clock also runs.
    assert (providers.applied, of_model(record).in_doubt) == (["refund"] * answered, not answered)


@on_sqlite
@each_sdk
@pytest.mark.parametrize(
    ("trouble", "doubt"),
    [
        *((one, False) for one in ("401", "quota", "500", "503", "error event")),
        *((one, True) for one in ("408", "524", "no json", "cut", "closed")),
    ],
)
async def test_only_what_may_be_billed_leaves_a_doubt(kind, log, clock, server, sdk, trouble, doubt):
    server.go_down(trouble)
    ask = asking(kind, server, sdk=sdk, stream=trouble == "error event")
    record = await worked(log, clock, ask, Retry(max_attempts=1))
    assert (record.state, of_model(record).in_doubt) == ("failed", doubt)
    assert "http_status" not in of_model(record).error.message


@on_sqlite
@pytest.mark.parametrize("event", ["failed", "error"])
@pytest.mark.parametrize("code", ["server_error", "rate_limit_exceeded"])
async def test_an_error_event_of_the_responses_api_leaves_no_doubt(log, clock, server, event, code):
    model = sdk_model("langchain", "openai", server, stream=True).model
    model.use_responses_api = True
    server.go_down(f"{event} {code}")
    record = await worked(log, clock, agent_of("langchain", model), Retry(max_attempts=1))
    assert (code in record.error.message, of_model(record).in_doubt) == (True, False)


@pytest.mark.gate_runs("*-answered-*", "langchain-sync-*")
@on_sqlite
@pytest.mark.parametrize("length", FREE, ids=["answered", "resolved"])
async def test_a_billed_request_is_no_copy(kind, log, clock, server, length):
    server.go_down("504", length)
    record = await worked(log, clock, asking(kind, server))
    if record.state == "held":
        await log.resolve(record.id, of_model(record).key, Applied("done"), by="Ada")
    record = await (await log.get_run(record.id)).record()
    assert (of_model(record).state, of_model(record).evidence) == ("completed", None)


@on_sqlite
async def test_a_bug_in_a_streams_handler_is_billed_twelve_times(log, clock, server):
    async def handler(context, events):
        async for _ in events:
            raise KeyError("text")

    record = await worked(
        log, clock, asking("pydantic-ai", server, stream=True, event_stream_handler=handler)
    )
    assert (record.state, len(server.requests)) == ("held", 12)


@on_sqlite
async def test_an_error_is_not_judged_by_the_one_that_the_task_is_handling(kind, log, clock, server):
    first, second = asking(kind, server), asking(kind, server, name="second")

    async def body():
        try:
            return await first()
        except Exception:
            return await second()

    server.next = ["529", "no json"]
    record = await worked(log, clock, body, Retry(max_attempts=1))
    assert [one.in_doubt for one in record.effects] == [False, True]


@pytest.mark.gate_runs("langchain-sync-*")
@on_sqlite
async def test_an_error_status_begins_the_twelve_and_the_hour_anew(kind, log, clock, server):
    server.next = [*["504"] * 10, "429", *["504"] * 12]
    record = await worked(log, clock, asking(kind, server))
    assert (record.state, len(server.requests)) == ("held", 23)
    assert HOUR <= server.requests[-1] - server.requests[11] < HOUR + 6 * MINUTE


@on_sqlite
async def test_after_a_timeout_the_task_gets_the_400_for_which_it_trims_its_prompt(kind, log, clock, server):
    ask, trimmed = asking(kind, server), asking(kind, server, name="trimmed")

    async def body():
        try:
            return await ask()
        except Exception as error:
            if not isinstance(error, http_status(400)):
                raise
            return await trimmed()

    server.next = ["timeout", "400"]
    record = await worked(log, clock, body)
    assert (record.result, len(record.attempts), await log.list_doubts()) == ("done", 2, [])


@on_sqlite
@each_sdk
async def test_the_sdks_default_retries_only_add_requests(kind, log, clock, server, sdk, monkeypatch):
    monkeypatch.setattr(f"{sdk}._base_client.BaseClient._calculate_retry_timeout", lambda *_, **__: 0)
    ask = asking(kind, server, sdk=sdk, retries=2)
    server.go_down("429", 3 * MINUTE)
    assert ((await worked(log, clock, ask)).state, len(server.requests)) == ("succeeded", 3 * 8 + 1)


@on_sqlite
@each_sdk
@pytest.mark.parametrize(("trouble", "doubt"), [("refused", False), ("closed", True)])
async def test_after_the_sdks_retries_only_a_connection_that_never_opened_is_free(
    kind, log, clock, server, sdk, monkeypatch, trouble, doubt
):
    monkeypatch.setattr(f"{sdk}._base_client.BaseClient._calculate_retry_timeout", lambda *_, **__: 0)
    server.go_down(trouble)
    record = await worked(log, clock, asking(kind, server, sdk=sdk, retries=2), Retry(max_attempts=1))
    assert (record.state, of_model(record).in_doubt, len(server.requests)) == ("failed", doubt, 3 * doubt)


@on_sqlite
async def test_a_task_that_gives_up_on_400_fails_at_once_and_outlasts_a_429(kind, log, clock, server):
    server.next = ["429", "400"]
    record = await worked(log, clock, asking(kind, server), Retry.patient(give_up_on=http_status(400, 413)))
    assert (record.state, len(server.requests), await log.list_doubts()) == ("failed", 2, [])


@on_sqlite
@pytest.mark.parametrize("trouble", ["429", "529"])
async def test_a_count_of_tokens_outlasts_the_outage_too(log, clock, server, trouble):
    pydantic_ai = pytest.importorskip("pydantic_ai")
    model = sdk_model("pydantic-ai", "anthropic", server).model
    from effectlog.agents.pydantic_ai import EffectlogDurability

    agent = pydantic_ai.Agent(model, name="support", capabilities=[EffectlogDurability()])
    limits = pydantic_ai.UsageLimits(count_tokens_before_request=True)

    async def body():
        return (await agent.run("help", usage_limits=limits)).output

    server.go_down(trouble, 2 * HOUR)
    assert (await worked(log, clock, body)).result == "done"


# --- The frameworks' own retries and fallbacks --------------------------------------------------------------


@on_sqlite
@pytest.mark.parametrize("trouble", ["529", "504"])
@pytest.mark.parametrize("middleware", ["retry", "fallback"])
async def test_langchains_middleware_gets_its_third_try(log, clock, server, middleware, trouble):
    made = pytest.importorskip("langchain.agents.middleware")
    others = [sdk_model("langchain", sdk, server).model for sdk in SDKS]
    outer = (
        made.ModelRetryMiddleware(initial_delay=0)
        if middleware == "retry"
        else made.ModelFallbackMiddleware(*others)
    )
    server.next = [trouble] * 2
    record = await worked(log, clock, asking("langchain", server, outer=[outer]))
    assert (record.result, len(record.attempts), len(server.requests)) == ("done", 1, 3)


@on_sqlite
async def test_langchains_retries_outlast_an_outage_if_they_raise_its_error(log, clock, server):
    retries = pytest.importorskip("langchain.agents.middleware").ModelRetryMiddleware
    server.go_down("429", 2 * HOUR)
    ask = asking("langchain", server, outer=[retries(initial_delay=0, on_failure="error")])
    assert (await worked(log, clock, ask)).result == "done"


@on_sqlite
async def test_a_task_gives_up_on_langchains_limit_of_calls(log, clock, server, refunds):
    made = pytest.importorskip("langchain.agents.middleware.model_call_limit")
    limit = made.ModelCallLimitMiddleware(run_limit=1, exit_behavior="error")
    retry = Retry.patient(give_up_on=made.ModelCallLimitExceededError)
    record = await worked(log, clock, asking("langchain", server, refunds, outer=[limit]), retry)
    assert (record.state, len(record.attempts), len(server.requests)) == ("failed", 1, 1)


@on_sqlite
@pytest.mark.parametrize(("first", "end"), [("429", ("succeeded", 33)), ("504", ("held", 12))])
async def test_a_fallback_model_is_free_only_if_each_of_its_models_is(log, clock, server, first, end):
    with model_server(clock.wall) as other:
        models = [
            sdk_model("pydantic-ai", sdk, at).model for sdk, at in zip(SDKS, (server, other), strict=True)
        ]
        both = pytest.importorskip("pydantic_ai.models.fallback").FallbackModel(*models)
        server.go_down(first)
        other.go_down("529", 2 * HOUR)
        record = await worked(log, clock, agent_of("pydantic-ai", both))
    assert (record.state, len(other.requests)) == end


@pytest.mark.gate_runs("*-sqlite")
async def test_a_fallback_agent_refunds_once(kind, log, clock, server, providers, refunds):
    first, second = asking(kind, server, refunds), asking(kind, server, refunds, name="second")

    async def body():
        try:
            answer = await first()
        except Exception:
            answer = await second()
        await send_async("mail")
        return answer

    server.next = ["529"]
    providers.down("mail")
    record = await worked(log, clock, body, Retry(delay=0))
    assert (record.result, providers.applied) == ("done", ["refund", "mail"])


@on_sqlite
@allows("caught-doubt")
async def test_a_fallback_agent_that_gets_no_answer_replaces_nothing(kind, log, clock, server):
    with model_server(clock.wall) as other:
        first, second = asking(kind, server), asking(kind, other, name="second")

        async def body():
            try:
                return await first()
            except Exception:
                return await second()

        server.next = ["529"]
        other.go_down("504")
        assert ((await worked(log, clock, body)).result, len(other.requests)) == ("done", 1)


@on_sqlite
async def test_the_next_call_of_a_task_with_ignore_asks_again_for_a_loops_failed_item(kind, log, server):
    ask = agent_of(kind, sdk_model(kind, "openai", server).model)

    @durable_task(name="loop", key="loop", ignore="session")
    async def loop(session: object) -> None:
        failed = []
        for prompt in "ab":
            try:
                await ask(prompt)
            except Exception:
                failed.append(prompt)
        if failed:
            raise LookupError(failed)

    server.next = ["529"]
    with pytest.raises(LookupError):
        await loop(None)
    await loop(None)
    assert len(server.requests) == 3


@on_sqlite
@pytest.mark.parametrize("shape", ["except", "finally", "gather", "task group"])
async def test_another_step_beside_the_error_doesnt_make_it_last(kind, log, clock, server, providers, shape):
    ask = asking(kind, server)

    async def after_the_error():
        await eventually(lambda: server.requests)
        await send_async("note")

    async def body():
        if shape == "gather":
            return (await asyncio.gather(ask(), after_the_error()))[0]
        if shape == "task group":
            async with asyncio.TaskGroup() as group:
                asked, _ = group.create_task(ask()), group.create_task(after_the_error())
            return asked.result()
        try:
            return await ask()
        except Exception:
            if shape == "except":
                await send_async("note")
            raise
        finally:
            if shape == "finally":
                await send_async("note")

    server.go_down("529", 3 * MINUTE)
    assert ((await worked(log, clock, body)).result, providers.applied) == ("done", ["note"])


# --- Undo ---------------------------------------------------------------------------------------------------


@effect(key="give back")
async def give_back() -> None:
    await send_async.__wrapped__("give back")


@effect(key="pay", undo=give_back)
async def pay() -> None:
    await send_async.__wrapped__("pay")


@pytest.mark.gate_runs("*-sqlite-*")
@pytest.mark.parametrize(
    ("trouble", "retry", "length", "state"),
    [
        ("529", Retry(), HOUR, "held"),
        ("400", Retry.patient(give_up_on=http_status(400)), HOUR, "held"),
        ("400", PATIENT, 2 * HOUR, "succeeded"),
    ],
    ids=["last attempt", "given up", "empty credit"],
)
async def test_a_models_trouble_refunds_no_paid_order(
    kind, log, clock, server, providers, trouble, retry, length, state
):
    ask = asking(kind, server)

    async def body():
        await pay()
        return await ask()

    server.go_down(trouble, length)
    record = await worked(log, clock, body, retry, on_failure="undo")
    assert (record.state, providers.applied) == (state, ["pay"])


@on_sqlite
@pytest.mark.parametrize(
    ("answer", "state", "applied"),
    [
        (Applied("Sorry."), "succeeded", ["pay"]),
        (NotApplied(), "failed", ["pay", "give back"]),
    ],
    ids=["applied", "not applied"],
)
async def test_a_person_supplies_the_answer_or_starts_the_undo(
    kind, log, clock, server, providers, answer, state, applied
):
    ask = asking(kind, server)

    async def body():
        await pay()
        return await ask()

    server.go_down("529")
    declared = task(body, Retry(), on_failure="undo")
    run = await log.enqueue(declared)
    async with log.worker(tasks=[declared]):
        await clock.work(log)
        await log.resolve(run.id, of_model(await run.record()).key, answer, by="ann")
        await clock.work(log)
    assert ((await run.record()).state, providers.applied, len(server.requests)) == (state, applied, 3)


# --- Tools at the provider ----------------------------------------------------------------------------------


@pytest.mark.gate_runs("*-hold-*", "langchain-sync-*")
@on_sqlite
@pytest.mark.parametrize(("rule", "requests"), [("hold", 1), ("resend", 4)])
async def test_a_request_with_an_mcp_server_gets_no_more_copies(kind, log, clock, server, rule, requests):
    server.go_down("529")
    ask = agent_with_mcp(kind, sdk_model(kind, "anthropic", server).model, rule)
    record = await worked(log, clock, ask)
    assert (record.state, len(server.requests)) == ("held", requests)


# --- A cancel and a kill ------------------------------------------------------------------------------------


@pytest.mark.gate_runs("*-sqlite-*", "pydantic-ai-postgres-resend")
@pytest.mark.parametrize("earlier", [[], ["504"]], ids=["first", "resend"])
async def test_a_cancel_during_the_request_needs_no_person(kind, log, clock, server, earlier, tmp_path):
    server.next = [*earlier, "hang"]
    ask, attempts = asking(kind, server), []

    async def body():
        attempts.append(attempt_or_none())
        return await ask()

    declared = task(body, Retry.patient(delay=0))
    run = await log.enqueue(declared)
    async with log.worker(tasks=[declared]):
        await eventually(server.hanging.is_set)
        await run.cancel()
        if kind == "langchain-sync":  # Its request can't be interrupted, and ends in a gateway's timeout.
            await eventually(lambda: attempts[-1].stop is not None)
            server.go_on.set()
        await reached(run, "cancelled")
    assert await log.list_doubts() == []
    assert Terminal(tmp_path, clock.store).inside("doctor").code == 0


@on_sqlite
async def test_a_cancel_between_attempts_leaves_the_doubt_of_a_timeout(kind, log, clock, server):
    server.next = ["504"]
    declared = task(asking(kind, server), Retry.patient(delay=HOUR))
    run = await log.enqueue(declared)
    async with log.worker(tasks=[declared]):
        await clock.work(log, 0)
        await run.cancel()
    assert ((await run.record()).state, len(await log.list_doubts())) == ("cancelled", 1)


@pytest.mark.gate_runs("langchain-sqlite")
async def test_a_worker_finishes_after_kills_and_two_hours_of_429(kind, log, clock, server, tmp_path):
    sdk_model(kind, "openai", server)  # It skips if the framework is missing.
    words = [clock.store, tmp_path, kind, str(server.server_port)]
    with ExitStack() as running:

        def start():
            process = Process(
                [sys.executable, ROOT / "tests/apps/agent_worker.py", *words], stdout=subprocess.PIPE
            )
            running.callback(process.communicate)
            running.callback(process.kill)
            assert process.stdout.readline().strip() == b"ready"
            return process

        server.next = ["", "hang"]
        run = await log.enqueue(durable_task(name="answer")(lambda: None))
        process = start()
        await eventually(server.hanging.is_set)
        kill(process.pid)
        server.go_down("429", 2 * HOUR)
        process = start()
        await clock.work(log, HOUR, step=15 * MINUTE)
        assert not any(one.in_doubt for one in (await run.record()).effects)
        kill(process.pid)
        start()
        await clock.work(log, step=15 * MINUTE)
    assert ((await run.record()).result, (tmp_path / "refunds").read_text()) == ("done", "refund\n")
