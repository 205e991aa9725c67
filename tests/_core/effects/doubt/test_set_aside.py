"""Danger: "out of stock" after a lost answer leaves a paid order for ever, or refunds one that is shipped."""

from __future__ import annotations

import re
import shlex
import threading
import uuid
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import pytest
from support.polling import eventually_sync
from support.terminal import Terminal

from effectlog import Destination, Retry, RunFailed, durable_task, effect, operation_id
from effectlog._base.http_server import PromptServer

LOST = 0


class OutOfStock(Exception):
    pass


class Warehouse(PromptServer):
    """Gives its ``answers`` in order, and repeats the last one."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.answers: list[int] = []
        self.keys: list[str] = []


class _Handler(BaseHTTPRequestHandler):
    server: Warehouse

    def do_POST(self) -> None:
        answers = self.server.answers
        self.server.keys.append(self.headers["Idempotency-Key"])
        if (status := answers.pop(0) if answers[1:] else answers[0]) != LOST:
            self.send_response_only(status)
            self.end_headers()


@pytest.fixture
def warehouse() -> Iterator[Warehouse]:
    with Warehouse() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def shop(warehouse: Warehouse, money: list[str], *, returns: bool = False, **options: Any) -> Any:
    name = uuid.uuid4().hex

    @effect(key="refund", name=f"{name}.refund", in_doubt="hold")
    def refund() -> None:
        money.append("refund")

    @effect(key="charge", name=f"{name}.charge", in_doubt="hold", undo=refund)
    def charge() -> None:
        money.append("charge")

    @effect(key="ship", name=f"{name}.ship", destination=Destination("stock", settle=0), final=OutOfStock)
    def ship() -> str:
        url = f"http://127.0.0.1:{warehouse.server_port}"
        try:
            request = Request(url, headers={"Idempotency-Key": operation_id()}, method="POST")
            build_opener(ProxyHandler({})).open(request).close()
        except HTTPError as error:
            error.close()
            if returns:
                return "out of stock"
            raise OutOfStock("no such parcel") from error
        return "shipped"

    @durable_task(key="one", name=name, **{"retry": Retry(3, delay=0), "on_failure": "undo"} | options)
    def order() -> str:
        charge()
        if (answer := ship()) == "out of stock":
            refund()
        return answer

    return order


def logged_answers(caplog: pytest.LogCaptureFixture) -> list[list[str]]:
    line = [message for message in caplog.messages if "stays in doubt" in message][-1]
    assert re.search(r"effect 'ship' of run \S+ raised \S*OutOfStock.* Wait some minutes", line)
    commands = re.findall(r"'effectlog (resolve .*?)'(?:\.|$)", line)
    return [shlex.split(one.replace("JSON", """'"found"'""").replace("YOU", "ann")) for one in commands]


def test_the_logged_answer_refunds_an_order_that_is_out_of_stock(
    warehouse: Warehouse, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    terminal, money, warehouse.answers = Terminal(tmp_path), [], [LOST, 409]
    order = shop(warehouse, money)
    with terminal.log() as log, log.sync.worker(tasks=[order]):
        log.sync.enqueue(order)
        eventually_sync(lambda: any("is held" in line for line in caplog.messages))
        assert (money, len(warehouse.keys)) == (["charge"], 3)
        assert re.search(r"'ship' raised \S*OutOfStock and is in doubt.* Check at the", caplog.messages[-1])
        shown = " ".join(terminal.inside("doubts").out.split())
        assert re.search(r"OutOfStock: no such parcel .* Wait some minutes.* resolve --not-applied", shown)
        assert terminal.inside(*logged_answers(caplog)[1]).code == 0
        eventually_sync(lambda: money == ["charge", "refund"])
    assert (len(warehouse.keys), len(set(warehouse.keys))) == (3, 1)


def test_the_logged_answer_finishes_an_order_that_was_shipped(
    warehouse: Warehouse, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    terminal, money, warehouse.answers = Terminal(tmp_path), [], [LOST, 409]
    order = shop(warehouse, money, retry="caller", on_failure=None)
    with terminal.log():
        for _ in range(2):
            with pytest.raises(ConnectionResetError) as raised:
                order()
            assert isinstance(raised.value, RunFailed)
        assert terminal.inside(*logged_answers(caplog)[0]).code == 0
        assert order() == "found"
    assert (money, len(warehouse.keys)) == (["charge"], 2)


def test_a_slow_shipment_finishes_without_a_person_or_a_refund(warehouse: Warehouse, tmp_path: Path) -> None:
    money, warehouse.answers = [], [LOST, 409, 200]
    with Terminal(tmp_path).log():
        assert shop(warehouse, money)() == "shipped"
    assert (money, len(warehouse.keys)) == (["charge"], 3)


def test_the_next_409_after_not_applied_is_final(
    warehouse: Warehouse, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    terminal, warehouse.answers = Terminal(tmp_path), [LOST, 409]
    order = shop(warehouse, [], retry="caller", on_failure=None)
    with terminal.log():
        for _ in range(2):
            with pytest.raises(ConnectionResetError):
                order()
        assert terminal.inside(*logged_answers(caplog)[1]).code == 0
        for _ in range(2):
            with pytest.raises(OutOfStock):
                order()
    assert len(warehouse.keys) == 3


def test_a_returned_refusal_is_refunded_without_a_person(warehouse: Warehouse, tmp_path: Path) -> None:
    money, warehouse.answers = [], [LOST, 409]
    with Terminal(tmp_path).log():
        assert shop(warehouse, money, returns=True)() == "out of stock"
    assert (money, len(warehouse.keys)) == (["charge", "refund"], 2)
