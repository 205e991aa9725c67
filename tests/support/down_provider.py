"""A provider over HTTP that is down until a given time, and counts what it gets and applies."""

from __future__ import annotations

import socket
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from effectlog.clock import Clock
from support.peers import in_thread

TIMEOUT = 0.02
"""Seconds that a client waits once the provider has taken its request and stays silent."""


class UnavailableError(Exception):
    """The provider has answered with 429 or 503."""

    def __init__(self, status: int) -> None:
        super().__init__(status)
        self.status = status


class Provider(ThreadingHTTPServer):
    """While it is down, it refuses connections, answers "429" or "503", or applies a write and never answers.

    The client then "timeouts", or waits until it is "killed".
    """

    def __init__(self, clock: Clock) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.clock, self.outage, self.up_at = clock, "", 0.0
        self.requests: dict[str, list[float]] = defaultdict(list)
        """When each write has arrived, by its path."""
        self.applied: Counter[str] = Counter()
        self.keys: set[str] = set()
        self.closed = socket.socket()
        self.closed.bind(("127.0.0.1", 0))  # It never listens, so it refuses.

    def go_down(self, outage: str, seconds: float) -> None:
        self.outage, self.up_at = outage, self.clock.wall() + seconds

    @property
    def fault(self) -> str:
        return self.outage if self.clock.wall() < self.up_at else ""

    def call(self, method: str, path: str, key: str | None = None) -> int:
        """Make one request, and return how often the path has been applied."""
        return call(
            (self.closed if self.fault == "refused" else self.socket).getsockname()[1], method, path, key
        )


def call(port: int, method: str, path: str, key: str | None = None) -> int:
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as client:
        client.request(method, f"/{path}", headers={"Idempotency-Key": key} if key else {})
        connection = client.sock
        with client.getresponse() as response:
            if response.status != 200:
                raise UnavailableError(response.status)
            if response.getheader(
                "Silent"
            ):  # The timeout begins only now, so a busy machine loses no request.
                connection.settimeout(TIMEOUT)
            return int(response.read())


class _Handler(BaseHTTPRequestHandler):
    server: Provider

    def answer(self) -> None:
        provider, path, key = self.server, self.path[1:], self.headers["Idempotency-Key"]
        fault = provider.fault
        if self.command != "GET":
            provider.requests[path].append(provider.clock.wall())
            is_repeat = key in provider.keys or (self.command == "PUT" and provider.applied[path])
            if not fault.isdigit() and not is_repeat:
                provider.applied[path] += 1
                provider.keys.update(filter(None, [key]))
        self.send_response(int(fault) if fault.isdigit() else 200)
        if fault == "timeouts":
            self.send_header("Silent", "yes")
        self.end_headers()
        with suppress(OSError):
            self.rfile.read() if fault in ("timeouts", "killed") else self.wfile.write(
                b"%d" % provider.applied[path]
            )

    do_GET = do_POST = do_PUT = answer

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def provider(clock: Clock) -> Iterator[Provider]:
    with in_thread(Provider(clock)) as server, server.closed:
        yield server
