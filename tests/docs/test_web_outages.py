"""Danger: a reader copies a web framework's guide, and its job stays unfinished or acts twice."""

from __future__ import annotations

import re
from types import ModuleType

import pytest
from fastapi.testclient import TestClient
from support.down_provider import provider
from support.manual import read_page, saved_files
from support.page_outage import OUTAGE, Scene, clock, movable_clock, scene
from support.snippets import code_blocks

__all__ = ["clock", "movable_clock", "provider", "scene"]

HEADERS = {"X-Customer": "ann", "Idempotency-Key": "A-42"}
ORDER = {"cents": 1999, "card": "visa"}


@pytest.mark.parametrize("seconds", [OUTAGE, 9 * OUTAGE])
@pytest.mark.parametrize("outage", ["refused", "429", "503", "timeouts"])
def test_fastapis_order_is_finished_after_an_outage_without_another_click(
    scene: Scene, outage: str, seconds: int
) -> None:
    page = read_page("guides/fastapi.md")
    files = saved_files(page)
    stand_ins = {
        'print("charged", cents, "with", headers, flush=True)': 'send("POST", "charge", headers["Idempotency-Key"])',
        'print("receipt for", charge_id, flush=True)': 'send("POST", "receipt")',
    }
    scene.load("tasks", files["tasks.py"], stand_ins)
    (with_worker,) = re.findall(r"`(async with log, .*?:)`", page)
    web = scene.load("web", files["web.py"], {"async with log:": with_worker})
    scene.provider.go_down(outage, seconds)
    with TestClient(web.app) as client:
        assert client.post("/orders/A-42?cents=1999").status_code == 202
        scene.let_workers_finish()
        assert client.get("/orders/A-42").json() == {"state": "succeeded", "charge": "ch_A-42"}
    assert scene.provider.applied == {"charge": 1, "receipt": 1}


@pytest.mark.parametrize("outage", ["refused", "503"])
def test_flasks_mail_is_sent_after_an_outage_without_another_click(scene: Scene, outage: str) -> None:
    code = saved_files(read_page("guides/flask.md"))["shop.py"]
    shop = scene.load("shop", code, {"print(mail, flush=True)": 'send("POST", "mail")'})
    scene.provider.go_down(outage, OUTAGE)
    assert shop.app.test_client().post("/users/ann").status_code == 202
    with shop.log.sync.worker():
        scene.let_workers_finish()
    assert (scene.states(), scene.provider.applied) == (["succeeded"], {"mail": 1})


@pytest.fixture
def payments(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.setattr("effectlog._core.runs.request_deadline.LONGEST_WAIT", 0.1)
    (code,) = code_blocks(read_page("guides/idempotent_endpoints.md"), "python")
    return scene.load(
        "shop", code, {"return operation_id()": 'return str(send("POST", "charge", operation_id()))'}
    )


@pytest.mark.parametrize("outage", ["refused", "timeouts"])
def test_an_idempotent_payment_is_finished_after_an_outage_without_its_client(
    scene: Scene, payments: ModuleType, outage: str
) -> None:
    scene.provider.go_down(outage, OUTAGE)
    with TestClient(payments.app, headers=HEADERS) as client:
        first = client.post("/payments", json=ORDER)
        scene.let_workers_finish()
        assert (scene.states(), scene.provider.applied) == (["succeeded"], {"charge": 1})
        assert (first.status_code, client.post("/payments", json=ORDER).status_code) == (409, 200)
    assert scene.provider.applied == {"charge": 1}


def test_an_idempotent_payment_is_held_once_the_bank_has_forgotten_its_key(
    scene: Scene, payments: ModuleType
) -> None:
    scene.provider.go_down("timeouts", OUTAGE)
    with TestClient(payments.app, headers=HEADERS) as client:
        client.post("/payments", json=ORDER)
    scene.forget_keys_after_30_hours()
    with TestClient(payments.app, headers=HEADERS) as client:
        scene.let_workers_finish()
        assert scene.provider.applied == {"charge": 1}
        assert client.post("/payments", json=ORDER).json()["code"] == "held"
    assert scene.provider.applied == {"charge": 1}
