"""Danger: a function returns its failure, and the request counts as sent."""

from __future__ import annotations

import asyncio
import threading
import time
import urllib.error
import urllib.request
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import aiohttp
import httpx
import pytest
import requests
import urllib3
from support.allowed_warnings import allows

from effectlog import (
    EffectLog,
    NotApplied,
    Retry,
    RunFailed,
    RunHeld,
    current_transaction,
    durable_task,
    effect,
)
from effectlog.clients.failures import http_status

pytestmark = allows("unstored-result")  # The codec stores only the responses of requests and httpx.
RETRY_AFTER = 0.2
arrivals: dict[str, list[float]] = defaultdict(list)


class Statuses(BaseHTTPRequestHandler):
    """Answers a path's requests with the statuses that end it, and repeats the last."""

    def answer(self) -> None:
        statuses, earlier = self.path.split("/")[2:], arrivals[self.path]
        self.send_response(int(statuses[min(len(earlier), len(statuses) - 1)]))
        earlier.append(time.monotonic())
        self.send_header("Location", self.path)
        self.send_header("Content-Length", "0")
        if "slow" in self.path:
            self.send_header("Retry-After", str(RETRY_AFTER))
        self.end_headers()

    do_POST = do_GET = do_HEAD = answer

    def log_message(self, *_: Any) -> None: ...


class Provider:
    def __init__(self, port: int) -> None:
        self._port = port

    def answers(self, *statuses: int, slow: bool = False) -> str:
        self._path = "/".join(map(str, ["", uuid.uuid4().hex + "slow" * slow, *statuses]))
        return f"http://127.0.0.1:{self._port}{self._path}"

    @property
    def requests(self) -> list[float]:
        return arrivals[self._path]


@pytest.fixture(scope="module")
def provider() -> Iterator[Provider]:
    with HTTPServer(("127.0.0.1", 0), Statuses) as server:
        (thread := threading.Thread(target=server.serve_forever, args=[0.01])).start()
        yield Provider(server.server_port)
        server.shutdown()
        thread.join()


@pytest.fixture
def log() -> Iterator[EffectLog]:
    with EffectLog(":memory:") as log:
        yield log


async def by_aiohttp(method: str, url: str) -> Any:
    async with aiohttp.request(method, url) as response:
        return response


def by_urllib(method: str, url: str) -> Any:
    try:
        response = urllib.request.urlopen(urllib.request.Request(url, method=method))
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response


def by_http_client(method: str, url: str) -> Any:
    address, _, path = url.removeprefix("http://").partition("/")
    with closing(HTTPConnection(address)) as connection:
        connection.request(method, f"/{path}")
        with connection.getresponse() as response:
            return response


HTTPX = httpx.Client(follow_redirects=True, verify=False, limits=httpx.Limits(max_keepalive_connections=0))
CLIENTS: dict[str, tuple[Any, type[Exception]]] = {
    "requests": (requests.request, requests.HTTPError),
    "httpx": (HTTPX.request, httpx.HTTPStatusError),
    "aiohttp": (by_aiohttp, aiohttp.ClientResponseError),
    "urllib3": (urllib3.request, HTTPException),
    "urllib": (by_urllib, urllib.error.HTTPError),
    "http.client": (by_http_client, HTTPException),
}
each_client = pytest.mark.parametrize("client", CLIENTS)


def sender(client: str, method: str, url: str, **options: Any) -> Callable[[], int]:
    """Return the call of a task whose one effect returns the client's response."""
    request, name = CLIENTS[client][0], uuid.uuid4().hex
    declare, task = (
        effect(key="send", name=name, **options),
        durable_task(key="one", name=name, retry="caller"),
    )
    if client == "aiohttp":
        send = declare(request)

        @task
        async def async_job() -> int:
            return (await send(method, url)).status

        return lambda: asyncio.run(async_job())
    send = declare(lambda: request(method, url))

    @task
    def job() -> int:
        response = send()
        return getattr(response, "status_code", None) or response.status

    return job


@each_client
def test_a_returned_503_is_held_and_sent_again_only_after_a_persons_answer(
    log: EffectLog, provider: Provider, client: str
) -> None:
    job = sender(client, "POST", provider.answers(503, 200), in_doubt="hold")
    for _ in range(2):
        with pytest.raises(RunHeld):
            job()
    assert len(provider.requests) == 1
    (run,) = log.sync.list_runs()
    log.sync.resolve(run.id, "send", NotApplied(), by="ann")
    assert (job(), job(), len(provider.requests)) == (200, 200, 2)


@each_client
def test_a_returned_429_matches_not_applied_and_its_retry_waits_as_asked(
    log: EffectLog, provider: Provider, client: str
) -> None:
    url, retry = provider.answers(429, 200, slow=True), Retry(max_attempts=2, delay=0.001)
    assert sender(client, "POST", url, in_doubt="hold", not_applied=http_status(429), retry=retry)() == 200
    first, second = provider.requests
    assert second - first >= RETRY_AFTER


@each_client
def test_final_sees_the_clients_own_error(log: EffectLog, provider: Provider, client: str) -> None:
    own = CLIENTS[client][1]
    job = sender(client, "POST", provider.answers(501, 200), in_doubt="hold", final=own)
    for _ in range(2):
        with pytest.raises(own):
            job()
    assert len(provider.requests) == 1


@each_client
def test_an_effect_without_a_policy_is_not_resent_after_a_returned_503(
    log: EffectLog, provider: Provider, client: str
) -> None:
    job = sender(client, "POST", provider.answers(503, 200))
    for _ in range(2):
        with pytest.raises(RunFailed):
            job()
    assert len(provider.requests) == 1


@pytest.mark.parametrize(
    ("client", "redirect"), [("requests", 303), ("httpx", 303), ("aiohttp", 303), ("urllib3", 307)]
)
def test_a_429_after_a_redirected_write_stays_in_doubt(
    log: EffectLog, provider: Provider, client: str, redirect: int
) -> None:
    url = provider.answers(redirect, 429, 200)
    with pytest.raises(RunHeld):
        sender(client, "POST", url, in_doubt="hold", not_applied=http_status(429))()
    assert len(provider.requests) == 2


@each_client
@pytest.mark.parametrize(("method", "status"), [("GET", 503), ("HEAD", 500), ("GET", 429), ("POST", 200)])
def test_a_health_checks_task_gets_the_status_for_its_alarm(
    log: EffectLog, provider: Provider, client: str, method: str, status: int
) -> None:
    assert sender(client, method, provider.answers(status), in_doubt="hold")() == status


@pytest.mark.parametrize("client", ["requests", "httpx", "aiohttp", "urllib3"])
def test_a_returned_409_is_a_result(log: EffectLog, provider: Provider, client: str) -> None:
    assert sender(client, "POST", provider.answers(409), in_doubt="hold")() == 409


def test_a_health_check_may_return_its_failure_to_connect(log: EffectLog) -> None:
    def refuse(request: httpx.Request) -> httpx.Response:
        raise httpx.ConnectError("refused", request=request)

    @effect(key="check", in_doubt="hold")
    def check() -> Any:
        try:
            return httpx.Client(transport=httpx.MockTransport(refuse)).get("http://shop.example"), None
        except httpx.HTTPError as error:
            return None, error

    assert durable_task(key="one", name=uuid.uuid4().hex)(lambda: str(check()[1]))() == "refused"


@pytest.mark.parametrize(
    "shape", [lambda error: error, lambda error: (None, error), lambda error: (False, error, 3)]
)
def test_a_returned_exception_is_raised_and_the_next_call_sends(log: EffectLog, shape: Any) -> None:
    name, answers = uuid.uuid4().hex, ["sent", shape(ConnectionRefusedError())]
    send = effect(key="send", name=name, in_doubt="hold", not_applied=ConnectionRefusedError)(
        lambda: answers.pop()  # noqa: PLW0108 - an effect needs a function
    )
    job = durable_task(key="one", name=name, retry="caller")(send)
    with pytest.raises(ConnectionRefusedError):
        job()
    assert (job(), job()) == ("sent", "sent")


def test_a_response_that_a_test_has_made_up_counts_too(log: EffectLog) -> None:
    name = uuid.uuid4().hex
    send = effect(key="send", name=name, final=http_status(503))(lambda: (False, httpx.Response(503)))
    with pytest.raises(HTTPException, match="returned a response with status 503"):
        durable_task(key="one", name=name)(send)()


def test_outside_a_task_the_caller_gets_the_response(provider: Provider) -> None:
    send = effect(key="send", name=uuid.uuid4().hex)(lambda: requests.post(provider.answers(503)))
    assert send().status_code == 503


def test_a_transactional_effect_keeps_what_it_has_written_about_a_failure(tmp_path: Path) -> None:
    @effect(key="note", transactional=True)
    def note() -> httpx.Response:
        current_transaction().execute("CREATE TABLE failures (status)")
        return httpx.Response(503)

    with EffectLog(str(tmp_path / "shop.db")):
        assert durable_task(key="one", name=uuid.uuid4().hex)(lambda: note().status_code)() == 503


def test_a_best_effort_ping_in_a_try_lets_its_task_finish(log: EffectLog, provider: Provider) -> None:
    url, shipped = provider.answers(503), []
    ping = effect(key="ping", name=url, final=requests.RequestException)(lambda: requests.post(url))
    ship = effect(key="ship", name=f"ship {url}", in_doubt="hold")(lambda: shipped.append(1))

    @durable_task(key="one", name=url)
    def job() -> None:
        with suppress(requests.RequestException):
            ping()
        ship()

    job(), job()
    assert (len(provider.requests), shipped) == (1, [1])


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


@pytest.mark.parametrize("value", [(False, "secret"), (False, None, 3)])
def test_false_with_a_reason_warns_once(recwarn: pytest.WarningsRecorder, value: Any) -> None:
    call_twice(lambda: value)
    assert ["returned False" in text for text in reported(recwarn)] == [True]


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
