"""Danger: a function returns its failure, and the request counts as sent without a warning."""

from __future__ import annotations

import asyncio
import threading
import urllib.error
import urllib.request
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import aiohttp
import httpx
import pytest
import requests
import urllib3

from effectlog import EffectLog, durable_task, effect


class Statuses(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.send_error(int(self.path[1:]), "secret")

    def log_message(self, *_: Any) -> None: ...


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), Statuses) as server:
        (thread := threading.Thread(target=server.serve_forever, args=[0.01])).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def by_aiohttp(url: str) -> Any:
    async def post() -> Any:
        async with aiohttp.request("POST", url) as response:
            return response

    return asyncio.run(post())


def by_urllib(url: str) -> Any:
    try:
        response = urllib.request.urlopen(url, b"")
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response


CLIENTS: dict[str, Any] = {
    "requests": requests.post,
    "httpx": httpx.post,
    "aiohttp": by_aiohttp,
    "urllib": by_urllib,
    "urllib3": lambda url: urllib3.request("POST", url),
}


def call_twice(send: Any, *, in_larger_task: bool = False) -> None:
    name = uuid.uuid4().hex
    sender = effect(key="send", name=name, in_doubt="hold")(lambda number: send())
    notify = effect(key="notify", name=f"notify {name}", in_doubt="hold")(lambda: None)

    def larger(number: int) -> None:
        sender(number)
        notify()

    task = durable_task(key="{number}", name=name)(larger if in_larger_task else sender)
    with EffectLog(":memory:"):
        task(1)
        task(2)


def reported(recwarn: pytest.WarningsRecorder) -> list[str]:
    found = [one for one in recwarn if "is a success" in str(one.message)]
    assert all(one.filename == __file__ and "secret" not in str(one.message) for one in found)
    return [str(one.message) for one in found]


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("in_larger_task", [False, True])
@pytest.mark.parametrize(("status", "warns"), [(200, 0), (409, 0), (429, 1), (503, 1)])
def test_a_returned_429_or_5xx_warns_once(
    recwarn: pytest.WarningsRecorder, url: str, client: str, in_larger_task: bool, status: int, warns: int
) -> None:
    call_twice(lambda: CLIENTS[client](f"{url}/{status}"), in_larger_task=in_larger_task)
    assert [f"status {status}" in text for text in reported(recwarn)] == [True] * warns


@pytest.mark.parametrize(
    "value", [(False, "secret"), (False, OSError("secret")), (False, None, 3), (None, OSError())]
)
def test_false_with_a_reason_warns_once(recwarn: pytest.WarningsRecorder, value: Any) -> None:
    call_twice(lambda: value)
    assert [f"returned {value[0]}" in text for text in reported(recwarn)] == [True]


@dataclass
class SurveyResponse:
    status: int


@pytest.mark.parametrize(
    "value",
    [
        (False, SurveyResponse(1)),
        (False, True),
        ("cus_1", False),
        (0, ""),
        (None, "id"),
        (),
        503,
        SurveyResponse(503),
    ],
)
def test_a_result_that_only_resembles_a_failure_is_quiet(
    recwarn: pytest.WarningsRecorder, value: Any
) -> None:
    call_twice(lambda: value)
    assert reported(recwarn) == []


def test_a_false_that_the_task_may_have_handled_is_quiet(recwarn: pytest.WarningsRecorder) -> None:
    call_twice(lambda: (False, "unsubscribed"), in_larger_task=True)
    assert reported(recwarn) == []
