"""Danger: an outage leaves the job of the web shop or the agent unfinished, or makes it pay twice."""

from __future__ import annotations

from types import ModuleType

import pytest
from fastapi.testclient import TestClient
from support import ROOT
from support.down_provider import provider
from support.page_outage import OUTAGE, Scene, clock, movable_clock, scene
from support.polling import eventually_sync

__all__ = ["clock", "movable_clock", "provider", "scene"]


def source(name: str) -> str:
    return (ROOT / "examples" / f"{name}.py").read_text(encoding="utf-8")


def test_the_web_shop_charges_after_an_outage_without_another_click(scene: Scene) -> None:
    edits = {
        'os.environ["PAYMENTS_URL"]': "url()",
        'answer.json()["id"]': "answer.text",
    }
    shop, bank = scene.load("shop_in_an_outage", source("web_shop"), edits), scene.provider
    shop.url = lambda: (
        f"http://127.0.0.1:{(bank.closed if bank.fault else bank.socket).getsockname()[1]}/charge"
    )
    bank.go_down("refused", OUTAGE)
    with TestClient(shop.app) as client:
        assert client.post("/orders/A-1?cents=500").status_code == 202
        scene.let_workers_finish()
        assert client.get("/orders/A-1").json()["state"] == "succeeded"
    assert bank.applied == {"charge": 1}


@pytest.fixture
def agent(scene: Scene) -> ModuleType:
    edits = {
        "return operation_id()": 'return str(send("POST", "refund", operation_id()))',
    }
    return scene.load("agent_in_an_outage", source("agent_tools"), edits)


def approve_a_refund(scene: Scene, agent: ModuleType) -> None:
    run = scene.log.sync.enqueue(agent.answer_customer, 1, "Where is my parcel?")
    (question,) = eventually_sync(scene.log.sync.list_questions)
    scene.log.sync.approve(run.id, question.effect_key, by="ann")


def test_the_example_agent_refunds_once_after_an_outage(scene: Scene, agent: ModuleType) -> None:
    scene.provider.go_down("503", OUTAGE)
    with scene.log.sync.worker():
        approve_a_refund(scene, agent)
        scene.let_workers_finish()
    assert (scene.states(), scene.provider.applied) == (["succeeded"], {"refund": 1})


def test_the_example_agent_is_held_once_the_bank_has_forgotten_its_key(
    scene: Scene, agent: ModuleType
) -> None:
    scene.provider.go_down("timeouts", OUTAGE)
    with scene.log.sync.worker():
        approve_a_refund(scene, agent)
        eventually_sync(lambda: scene.provider.applied)
    scene.forget_keys_after_30_hours()
    with scene.log.sync.worker():
        scene.let_workers_finish()
    assert (scene.states(), scene.provider.applied) == (["held"], {"refund": 1})
