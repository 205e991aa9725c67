"""Danger: a killed server or a vanished client loses a payment, or makes it twice. With real uvicorn."""

import json
import os
import random
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import pytest
from support.manual import read_page
from support.on_each_store import store
from support.snippets import run_snippet, snippets

from effectlog.testing.destinations import CountingDestination, Fault

__all__ = ["store"]

TESTS = Path(__file__).parents[1]
PAGE = read_page("guides/idempotent_endpoints.md")
((_, FASTAPI),) = snippets(PAGE)
STARLETTE = (TESTS / "apps/starlette_shop.py").read_text(encoding="utf-8")


class Server:
    def __init__(self, module: str, folder: Path, **environment: str) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.address, number = listener.getsockname(), listener.fileno()
            self.process = subprocess.Popen(
                [sys.executable, "-m", "uvicorn", f"{module}:app", f"--fd={number}", "--log-level=warning"],
                cwd=folder,
                env=os.environ | environment,
                pass_fds=[number],
                stdout=subprocess.PIPE,
                text=True,
            )

    def begin(self, key: str, body: Any = None) -> HTTPConnection:
        connection = HTTPConnection(*self.address, timeout=30)
        headers = {"Idempotency-Key": key, "X-Customer": "ann", "Content-Type": "application/json"}
        try:
            connection.request("POST", "/payments", json.dumps(body or {"order": key}), headers)
        except OSError:
            connection.close()
            raise
        return connection

    def post(self, key: str, body: Any = None) -> tuple[int, Any]:
        with closing(self.begin(key, body)) as connection, connection.getresponse() as answer:
            return answer.status, json.loads(answer.read())

    def outcome(self, key: str, body: Any = None) -> tuple[int, Any]:
        until = time.monotonic() + 20  # Less than a lease.
        while (answer := self.post(key, body))[0] == 409 and time.monotonic() < until:
            time.sleep(0.05)
        return answer

    def kill(self) -> str:
        """Return what the server has printed and no test has read."""
        self.process.kill()
        return "" if self.process.stdout.closed else self.process.communicate()[0]


@pytest.fixture
def start() -> Iterator[Callable[..., Server]]:
    with ExitStack() as stack:

        def start(*args: Any, **environment: str) -> Server:
            server = Server(*args, **environment)
            stack.callback(server.kill)
            return server

        yield start


@pytest.fixture
def bank() -> Iterator[CountingDestination]:
    with CountingDestination("replay") as destination:
        yield destination


def counts(seen: list[Any]) -> Counter[str]:
    return Counter(one.operation for one in seen)


def test_another_process_answers_409_while_the_first_lives_and_takes_over_once_it_is_killed(
    start, bank: CountingDestination, store: str
) -> None:
    a, b = (start("web_app", TESTS / "apps", STORE=store, DESTINATION=bank.url) for _ in range(2))

    bank.next_request(Fault(delay_after=60))
    with closing(a.begin("gone")):  # This client disconnects in the middle.
        bank.wait_for_effects(1)
    assert b.post("gone")[0] == 409
    bank.release()
    bank.wait_for_effects(2)
    assert b.outcome("gone") == (200, ["effect-1", "effect-2"])

    bank.next_request(Fault(delay_after=60))
    with closing(a.begin("killed")):
        bank.wait_for_effects(3)
        assert b.post("killed")[0] == 409
        a.kill()
    bank.release()
    assert b.outcome("killed") == (200, ["effect-3", "effect-4"])
    assert counts(bank.requests()) == {"charge:gone": 1, "mail:gone": 1, "charge:killed": 2, "mail:killed": 1}
    assert len(bank.effects()) == 4


@pytest.mark.slow
def test_the_pages_fastapi_shop_survives_the_kill_that_the_page_describes(start, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(FASTAPI)
    order, first = {"cents": 1999, "card": "visa"}, start("shop", tmp_path, CRASH="1")
    assert first.post("B-7", {"cents": 5, "card": "stolen"})[0] == 402
    with pytest.raises(ConnectionError):
        first.post("A-42", order)
    assert first.kill() == "charged 1999\n"
    second = start("shop", tmp_path)
    status, declined = second.post("B-7", {"cents": 5, "card": "stolen"})
    assert (status, declined["detail"]) == (402, "Your card was declined.")
    status, receipt = second.outcome("A-42", order)
    assert (status, list(receipt)) == (200, ["payment"])
    assert second.kill() == ""


def test_a_starlette_shop_needs_no_fastapi(start, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(f"import sys; sys.modules['fastapi'] = None\n{STARLETTE}")
    server = start("shop", tmp_path)
    first = server.post("A-42", {"cents": 1})
    assert (first[0], server.post("A-42", {"cents": 1})) == (200, first)
    assert (server.post("A-42", {"cents": 2})[0], server.post("", {"cents": 1})[0]) == (422, 400)


def test_without_starlette_the_import_names_the_extra(tmp_path: Path) -> None:
    done = run_snippet("import sys; sys.modules['starlette'] = None; import effectlog.web", tmp_path)
    assert "needs the extra 'web': pip install starlette" in done.stderr


@pytest.mark.long
@pytest.mark.timeout(600)
def test_each_order_is_paid_once_wherever_servers_are_killed(start, bank, store: str) -> None:
    def new() -> Server:
        return start("web_app", TESTS / "apps", STORE=store, DESTINATION=bank.url)

    def client(name: int) -> dict[str, Any]:
        receipts: dict[str, Any] = {}
        while killing:
            order, answer = f"{name}-{len(receipts)}", (409, None)
            while answer[0] == 409:
                with suppress(OSError, HTTPException):
                    answer = random.choice(servers).post(order)
            assert answer[0] == 200, answer
            receipts[order] = answer[1]
        return receipts

    bank.next_request(Fault(delay_after=0.01), times=10_000)
    servers, killing = [new(), new()], True
    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(client, name) for name in (0, 0, 1, 1, 2, 2)]  # Each order is sent twice.
        try:
            for number in range(20):
                assert [server.outcome(f"alive-{number}")[0] for server in servers] == [200, 200]
                time.sleep(random.uniform(0.1, 0.4))
                servers[number % 2].kill()
                servers[number % 2] = new()
        finally:
            killing = False
    effects = {one.operation: f"effect-{one.id}" for one in bank.effects()}
    assert len(effects) == len(bank.effects()) < len(bank.requests())
    for order, receipt in (pair for one in clients for pair in one.result().items()):
        assert receipt == [effects[f"charge:{order}"], effects[f"mail:{order}"]]


FAILS = """
import asyncio, httpx
from starlette.applications import Starlette
from starlette.routing import Route
from effectlog import EffectLog, Retry, durable_task
from effectlog.web import answer_errors

@durable_task(retry=Retry(max_attempts=1))
async def broken() -> None:
    raise KeyError

app = Starlette(routes=[Route("/", lambda request: log.sync.run(broken))])
answer_errors(app)

async def main():
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
        print((await client.get("http://shop/")).status_code)

with EffectLog("shop.db") as log:
    asyncio.run(main())
"""


def test_a_500_is_logged_though_the_application_configures_no_logging(tmp_path: Path) -> None:
    done = run_snippet(FAILS, tmp_path)
    assert (done.stdout, "failed with KeyError" in done.stderr) == ("500\n", True), done.stderr


SHUTS_DOWN = """
import os, time
from contextlib import asynccontextmanager
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.responses import JSONResponse
from starlette.routing import Route
from effectlog import EffectLog, durable_task, effect
from effectlog.web import IdempotencyKey, answer_errors

@effect(key="charge", in_doubt="hold")
def charge():
    os.write(1, b"charged\\n")
    while not os.path.exists("go"):
        time.sleep(0.01)
    return "paid"

@durable_task
def fulfil():
    return charge()

@asynccontextmanager
async def lifespan(app):
    async with log:
        yield

async def pay(request):
    key = await IdempotencyKey(scope=None)(request)
    if key.startswith("def"):
        return JSONResponse(await run_in_threadpool(fulfil.once, key))
    return JSONResponse(await log.run(fulfil.with_options(idempotency_key=key)))

def sometimes(app):
    wrapped = BaseHTTPMiddleware(app, lambda request, call: call(request))
    return lambda scope, *more: (wrapped if "wrapped" in str(scope.get("headers")) else app)(scope, *more)

log = EffectLog("shop.db")
app = Starlette(routes=[Route("/payments", pay, methods=["POST"])], lifespan=lifespan)
answer_errors(app)
app.add_middleware(sometimes)
"""


def test_a_graceful_shutdown_answers_503_and_the_repeat_gets_the_payment(start, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHUTS_DOWN)
    first, second = (start("shop", tmp_path, UVICORN_TIMEOUT_GRACEFUL_SHUTDOWN="0") for _ in range(2))
    keys = ("async", "wrapped", "def")
    with ExitStack() as stack:
        connections = [stack.enter_context(closing(first.begin(key))) for key in keys]
        assert [first.process.stdout.readline() for _ in keys] == ["charged\n"] * 3
        first.process.terminate()
        for connection in connections[:2]:
            with connection.getresponse() as answer:
                assert (answer.status, answer.headers["Retry-After"]) == (503, "5")
        # Since 4.17, anyio passes a cancellation on only when the thread has ended. uvicorn may exit first.
        (tmp_path / "go").touch()
        with suppress(ConnectionResetError), connections[2].getresponse() as answer:
            assert (answer.status, answer.headers["Retry-After"]) == (503, "5")
    assert [second.outcome(key) for key in keys] == [(200, "paid")] * 3
    assert second.kill() == ""
