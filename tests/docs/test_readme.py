"""Danger: a job that is written from README alone pays a seller twice, or silently leaves one unpaid."""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from collections.abc import Iterator

import httpx
import pytest
from local_bank import Answer, Bank
from support import ROOT, peers
from support.down_provider import provider
from support.moved_time import MINUTE, MovedTime
from support.page_outage import Scene, clock, movable_clock, scene
from support.snippets import code_blocks

from effectlog import Destination, RunFailed, RunHeld, durable_task, effect, operation_id
from effectlog.clients.failures import NOT_SENT, http_status

__all__ = ["clock", "movable_clock", "provider", "scene"]
pytestmark = pytest.mark.slow

README = (ROOT / "README.md").read_text(encoding="utf-8")
(PAYOUT,) = code_blocks(README, "py")
IBAN = "DE89370400440532013000"


class MoodyBank(Bank):
    """The first transfer of an amount gets the status in ``faults``, and is booked if that is a 504."""

    def __init__(self, clock: MovedTime) -> None:
        super().__init__(now=clock.wall)
        self.lag, self.rate = 9 * MINUTE, 1000
        self.faults: dict[int, int] = {}
        self.broken_searches = 0

    def answer(self, method: str, url: str, body: bytes) -> Answer:
        if method == "GET" and self.broken_searches > 0:
            self.broken_searches -= 1
            return 503, []
        fault = self.faults.pop(json.loads(body)["cents"], None) if body else None
        answer = super().answer(method, url, body) if fault in (None, 504) else None
        return (fault, {}) if fault else answer

    def paid(self) -> Counter[int]:
        return Counter(transfer.cents for transfer in self.transfers)


@pytest.fixture
def bank(clock: MovedTime) -> Iterator[MoodyBank]:
    with peers.in_thread(MoodyBank(clock)) as bank:
        bank.url = f"http://127.0.0.1:{bank.server_port}"
        yield bank


def finish(scene: Scene) -> None:
    with scene.log.sync.worker():
        asyncio.run(scene.clock.work(scene.log, step=30))


def test_the_payout_pays_each_seller_once_and_fails_only_the_refused(scene: Scene, bank: MoodyBank) -> None:
    page = scene.load("readme_payouts", PAYOUT, {"http://127.0.0.1:8001": bank.url})
    bank.faults, bank.broken_searches = {1: 429, 2: 502, 3: 504}, 3
    sellers = {1: IBAN, 2: IBAN, 3: IBAN, 4: IBAN, 5: "a typo"}
    with page.bank:
        for _ in range(2):  # As after a kill, the loop is repeated.
            runs = [
                scene.log.sync.enqueue(page.pay_out, "2027-01", f"seller{cents}", iban, cents)
                for cents, iban in sellers.items()
            ]
            finish(scene)
    assert (bank.paid(), bank.faults, bank.broken_searches) == ({1: 1, 2: 1, 3: 1, 4: 1}, {}, 0)
    assert {run.result(timeout=0) for run in runs[:4]} == {transfer.id for transfer in bank.transfers}
    with pytest.raises(RunFailed, match="422"):
        runs[4].result(timeout=0)


def test_the_payout_is_safe_wherever_it_crashes(scene: Scene, bank: MoodyBank, crash_matrix) -> None:
    bank.lag = 0
    page = scene.load("readme_matrix", PAYOUT, {"http://127.0.0.1:8001": bank.url})
    with page.bank:
        crash_matrix(page.pay_out, "2027-01", "ann", IBAN, 7, faults=("crash",)).raise_if_unsafe()
    assert set(Counter(transfer.reference for transfer in bank.transfers).values()) == {1}


@pytest.mark.parametrize(("policy", "payments"), [({}, 2), ({"in_doubt": "hold"}, 1)], ids=["none", "hold"])
def test_a_reference_needs_a_policy(scene: Scene, bank: MoodyBank, policy: dict, payments: int) -> None:
    @durable_task(key="{cents}", retry="patient")
    @effect(key="pay", not_applied=(NOT_SENT, http_status(429)), **policy)
    def pay(cents: int) -> None:
        transfer = {"iban": IBAN, "cents": cents, "reference": operation_id()}
        httpx.post(f"{bank.url}/transfers", json=transfer, timeout=30).raise_for_status()

    bank.faults = {7: 504}
    run = scene.log.sync.enqueue(pay, 7)
    finish(scene)
    assert bank.paid() == {7: payments}
    if policy:
        with pytest.raises(RunHeld):
            run.result(timeout=0)


def test_the_tables_contract_resends_a_lost_answer_under_its_key(scene: Scene) -> None:
    (contract,) = re.findall(r"`destination=(Destination\(.*?\))`", README)
    keys = []

    @durable_task(key="order", retry="patient")
    @effect(key="note", destination=eval(contract, {"Destination": Destination}))
    def note() -> None:
        keys.append(operation_id())
        if len(keys) == 1:
            raise TimeoutError

    run = scene.log.sync.enqueue(note)
    finish(scene)
    assert (run.record().state, len(keys), len(set(keys))) == ("succeeded", 2, 1)
