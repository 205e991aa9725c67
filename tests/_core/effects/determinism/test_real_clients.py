"""Danger: a real client's error hides a lost answer, or a plain refusal is taken for one."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
from support import http_clients as clients
from support.allowed_warnings import allows
from support.peers import in_thread
from support.providers import current, providers, send, task

from effectlog import EffectLog, RunFailed, effect

__all__ = ["providers"]

CLIENTS = ("httpx", "async_httpx", "requests", "aiohttp", "urllib", "botocore", "stripe", "twilio")
STOPS = {"timeout": True, "cut": True, "503": True, "429": False, "402": False, "outage": False}
"""Whether each trouble may have been applied, so that it must start no fallback."""


class Provider(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        server: Any = self.server
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        if server.trouble == "timeout":
            server.is_over.wait(30)
        elif server.trouble != "cut":
            self.send_response(int(server.trouble))
            self.send_header("Content-Length", "15")
            self.end_headers()
            self.wfile.write(b'{"error": {  }}')

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture(params=STOPS)
def trouble(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def port(trouble: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    clients.stay_local(monkeypatch)
    if trouble == "outage":
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            yield closed.getsockname()[1]
        return
    server: Any = ThreadingHTTPServer(("127.0.0.1", 0), Provider)
    server.trouble, server.is_over = trouble, threading.Event()
    with in_thread(server):
        yield server.server_port
        server.is_over.set()


@allows("caught-doubt", "no-key")
@pytest.mark.framework
@pytest.mark.usefixtures("providers")
@pytest.mark.parametrize("client", CLIENTS)
async def test_only_a_lost_answer_stops_the_fallback(
    log: EffectLog, client: str, trouble: str, port: int
) -> None:
    @effect(key="a", name=f"real.{client}.{trouble}")
    def charge() -> None:
        current.requests["a"] += 1
        getattr(clients, f"by_{client}")(clients.at(port, timeout=0.3 if trouble == "timeout" else 20))

    def pay() -> None:
        try:
            charge()
        except Exception:
            send("b")
        current.interrupt()

    pays = task(pay, "caller", key="order")
    if STOPS[trouble]:
        with pytest.raises(RunFailed):
            await log.run(pays)
    else:
        await log.run(pays)
    assert current.requests == ({"a": 1} if STOPS[trouble] else {"a": 1, "b": 1})
