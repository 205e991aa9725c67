"""Danger: a reader copies an agent from the page, and an outage leaves its ticket open or pays twice."""

import sqlite3
from contextlib import closing

import pytest
from support.down_provider import provider
from support.manual import read_page
from support.moved_time import HOUR, MINUTE
from support.page_outage import AS_MAIN, OUTAGE, clock, movable_clock, running_main, scene
from support.polling import eventually_sync
from support.scripted_agents import scripted
from support.snippets import code_blocks

from effectlog import durable_task

__all__ = ["clock", "movable_clock", "provider", "scene"]

REFUND = {'print("refund sent for order", order, flush=True)': 'send("POST", "refund")'}
IBAN = "DE02120300000000202051"


def program(word):
    (code,) = (code for code in code_blocks(read_page("guides/agents.md"), "python") if word in code)
    return code


@pytest.fixture(params=["pydantic_ai", "langchain"])
def helpdesk(request, scene):
    pytest.importorskip(request.param)
    return scene.load("helpdesk", program(f"effectlog.agents.{request.param}"), AS_MAIN | REFUND)


def test_a_ticket_is_answered_after_an_outage_of_its_tool(scene, helpdesk):
    scene.provider.go_down("refused", OUTAGE)
    with running_main(helpdesk):
        scene.let_workers_finish()
    assert (scene.states(), scene.provider.applied) == (["succeeded"], {"refund": 1})


def test_a_ticket_is_answered_after_two_hours_without_its_model(scene, helpdesk, monkeypatch):
    if hasattr(helpdesk, "Model"):
        model, method = helpdesk.Model, "_generate"
    else:
        model, method = pytest.importorskip("pydantic_ai.models.test").TestModel, "request"
    answer = getattr(model, method)

    def ask(*args, **options):
        scene.provider.call("POST", "model")
        return answer(*args, **options)

    monkeypatch.setattr(model, method, ask)
    scene.provider.go_down("503", 2 * HOUR)
    with running_main(helpdesk):
        scene.let_workers_finish()
    assert scene.provider.requests["model"][-1] - scene.provider.up_at < 6 * MINUTE
    assert (scene.states(), scene.provider.applied["refund"]) == (["succeeded"], 1)


@pytest.mark.parametrize("mistake", ["usage limit", "invalid output"])
def test_an_error_that_each_attempt_would_replay_fails_the_run_at_once(scene, mistake):
    pytest.importorskip("pydantic_ai", None if mistake == "usage limit" else "2.82")
    edits = {
        "usage limit": {"run(question)": "run(question, usage_limits=UsageLimits(request_limit=1))"},
        "invalid output": {
            "@agent.tool_plain": "agent.output_validator(refuse)\n@agent.tool_plain",
            "=UsageLimitExceeded": "=(UsageLimitExceeded, OutputRetriesExceeded, ToolRetriesExceeded)",
            "import Agent, ": "import Agent, OutputRetriesExceeded, ToolRetriesExceeded, ",
        },
    }
    more = "\nfrom pydantic_ai import ModelRetry, UsageLimits\ndef refuse(output): raise ModelRetry('no')\n"
    code = program("effectlog.agents.pydantic_ai")
    helpdesk = scene.load("helpdesk", code, REFUND | edits[mistake] | {"import os\n": f"import os{more}"})
    run = scene.log.sync.enqueue(helpdesk.answer, 1, "Where is my parcel?")
    with scene.log.sync.worker():
        scene.let_workers_finish()
    assert (run.record().state, len(run.record().attempts)) == ("failed", 1)


@pytest.fixture
def budget(scene, effectlog_store):
    stand_in = {"return operation_id()": 'return str(send("POST", "pay", operation_id()))'}
    module = scene.load("budget", program("OverBudget"), stand_in)
    module.create_budget(effectlog_store)
    return module


def cents_left(store):
    with closing(sqlite3.connect(store)) as connection:
        return connection.execute("SELECT cents FROM budget").fetchone()[0]


def test_an_agents_transfer_is_paid_once_after_an_outage(scene, budget, effectlog_store):
    pytest.importorskip("pydantic_ai")
    agent = scripted("pydantic-ai", [("transfer", {"iban": IBAN, "cents": 6000})]).build([budget.transfer])

    @durable_task(name="answer", retry="patient")
    async def answer() -> str:
        return await agent.run("pay it")

    scene.provider.go_down("503", OUTAGE)
    scene.log.sync.enqueue(answer)
    with scene.log.sync.worker():
        scene.let_workers_finish()
    assert (scene.states(), scene.provider.applied) == (["succeeded"] * 2, {"pay": 1})
    assert cents_left(effectlog_store) == 4000


def test_a_transfer_is_held_once_the_bank_has_forgotten_its_key(scene, budget, effectlog_store):
    scene.provider.go_down("timeouts", OUTAGE)
    scene.log.sync.enqueue(budget.transfer, IBAN, 6000)
    with scene.log.sync.worker():
        eventually_sync(lambda: scene.provider.applied)
    scene.forget_keys_after_30_hours()
    with scene.log.sync.worker():
        scene.let_workers_finish()
    assert (scene.states(), scene.provider.applied) == (["held"], {"pay": 1})
    assert cents_left(effectlog_store) == 4000
