"""Serves a worker's health over HTTP for supervisors, load balancers and Prometheus.

``/live`` reports whether the engine's loop is responsive. It waits for neither the store nor user code, so a
database outage doesn't get workers killed mid-request. ``/ready`` reports whether the worker is claiming and
the store accepts writes. The server has its own threads, so tasks can't block it. It handles at most sixteen
requests at a time, so a flood of clients can't exhaust threads or file descriptors.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from io import BytesIO
from socket import AF_INET6, SHUT_RDWR, socket
from typing import Any
from weakref import WeakSet

from effectlog._base.http_server import PromptServer
from effectlog._base.internals.forks import abandoned_in_child
from effectlog._core import telemetry
from effectlog._core.engine.green_threads import own_socket
from effectlog._core.engine.runtime import Runtime
from effectlog._core.telemetry.open_stores import SharedRead
from effectlog.errors import ConfigurationError
from effectlog.store import commands as c

logger = logging.getLogger("effectlog")

PATIENCE = 0.5
"""Maximum seconds that a response waits for a fresh check. Supervisors give a probe one second."""
MOST = 16
"""The maximum number of concurrent HTTP requests."""
IN_TIME = 5.0
"""Seconds that a client gets to send its request, and again to read the response."""
_LONGEST = 16_384
_TEXT = "text/plain; charset=utf-8"


def _silent_for(check: SharedRead[Any]) -> float | None:
    """Wait briefly for a new check, then return the seconds since the last success, or None if none yet."""
    latest = check.latest()
    if wait([latest], PATIENCE).done and not latest.cancelled() and latest.exception() is None:
        return 0.0  # A future wakes its waiters before the callback that sets ``answered_at``.
    return None if check.answered_at is None else time.monotonic() - check.answered_at


class Health:
    """A worker's health checks. Each returns a description of the problem, or an empty string if healthy."""

    def __init__(self, runtime: Runtime, owner: str, claims: Callable[[], bool]) -> None:
        engine, self._lease = runtime.engine, runtime.lease
        self.store = engine.store.name
        self._claims = claims
        # An empty renewal changes no lease, but tests that the store accepts writes.
        write = c.Renew(owner, self._lease, ())
        self._loop = SharedRead(lambda: engine.call(_turn()))
        self._store = SharedRead(lambda: engine.call(engine.commit(write)))
        self._born_at = time.monotonic()

    def not_live(self) -> str:
        """Return why the process should be killed. Startup and draining pass: they have their own limits."""
        if not self._claims():
            return ""
        silent = _silent_for(self._loop)
        if silent is None:
            silent = time.monotonic() - self._born_at
        return "" if silent < self._lease else f"the engine's loop has not turned for {silent:.0f} s"

    def not_ready(self) -> str:
        """Return why the worker can't accept new work."""
        if not self._claims():
            return "the worker is not claiming runs: it is starting or draining"
        silent = _silent_for(self._store)
        if silent is None:
            return "the store has not answered yet"
        return "" if silent < self._lease else f"the store has not answered for {silent:.0f} s"


async def _turn() -> None:
    """Do nothing. Completing this coroutine proves that the loop is responsive."""


class HealthEndpoint:
    """Serves health checks at HOST:PORT inside ``with``. Raises ConfigurationError if binding fails."""

    def __init__(self, address: str, health: Health) -> None:
        self._health = health
        self._counts: telemetry.Counts | None = None
        try:
            self._server = _Server(*_parsed(address), self)
        except (OSError, OverflowError) as error:
            why = getattr(error, "strerror", None) or error
            raise ConfigurationError(f"health={address!r}: nothing can listen there: {why}") from error
        _open.add(self)

    def __enter__(self) -> HealthEndpoint:
        self._counts = telemetry.scrape(self._health.store, lambda: not self._health.not_ready())
        threading.Thread(
            target=self._server.serve_forever, args=(0.2,), name="effectlog-health", daemon=True
        ).start()
        host, port = self._server.server_address[:2]
        shown = f"[{host!s}]" if self._server.address_family is AF_INET6 else str(host)
        logger.debug("effectlog: /live, /ready and /metrics are at http://%s:%s", shown, port)
        return self

    def __exit__(self, *_: object) -> None:
        if self._counts is not None:
            self._counts.end()
        self._server.shutdown()
        self.close()

    def close(self) -> None:
        """Close only the listening socket, because a forked child has no server thread to stop."""
        self._server.socket.close()
        _open.discard(self)

    def answer(self, path: str, accept: str) -> tuple[int, str, bytes]:
        """Return the response's status, content type and body."""
        match path.partition("?")[0]:
            case "/live":
                return _response(self._health.not_live(), "live")
            case "/ready":
                return _response(self._health.not_ready(), "ready")
            case "/metrics" if self._counts is not None:
                return 200, *self._counts.text(accept)
            case "/metrics":
                return 501, _TEXT, b"metrics need the extra 'metrics': pip install prometheus-client\n"
        return 404, _TEXT, b"there are /live, /ready and /metrics\n"


def _response(wrong: str, right: str) -> tuple[int, str, bytes]:
    return (503 if wrong else 200), _TEXT, f"{wrong or right}\n".encode()


def _parsed(address: str) -> tuple[str, int]:
    host, colon, port = address.rpartition(":")
    if not (colon and host and port.isascii() and port.isdigit()):
        raise ConfigurationError(
            f"health={address!r}: write HOST:PORT, as in 127.0.0.1:8081, or 0.0.0.0:8081 if another machine "
            "or the kubelet connects"
        )
    return host.strip("[]"), int(port)


class _Server(PromptServer):
    """Handles each request on its own thread, so a request that waits for the store blocks no other.

    At capacity, the server drops the connection that has been silent longest, because real probes send their
    request immediately.
    """

    request_queue_size = 128
    """Excess connections wait in the kernel's backlog, where they use none of the process's resources."""

    def __init__(self, host: str, port: int, endpoint: HealthEndpoint) -> None:
        if ":" in host:
            self.address_family = AF_INET6
        self.endpoint = endpoint
        self._slots = threading.Semaphore(MOST)
        self._silent: dict[socket, None] = {}
        self._one_at_a_time = threading.Lock()
        super().__init__((host, port), _Handler)

    def serve_forever(self, poll_interval: float = 0.5) -> None:
        self.socket = own_socket(self.socket)
        super().serve_forever(poll_interval)

    def get_request(self) -> tuple[socket, Any]:
        try:
            return super().get_request()
        except OSError:  # Out of file descriptors. Sleep to avoid spinning on the pending connection.
            time.sleep(0.1)
            raise

    def process_request(self, request: Any, client_address: Any) -> None:
        if not self._slots.acquire(blocking=False) and not self._make_room():
            self.shutdown_request(request)
            return
        try:
            super().process_request(request, client_address)
        except BaseException:  # No thread is left.
            self._slots.release()
            raise

    def _make_room(self) -> bool:
        """Get a handler slot by dropping a silent connection or waiting for a request to finish."""
        until = time.monotonic() + PATIENCE
        while time.monotonic() < until:
            with self._one_at_a_time:
                oldest = next(iter(self._silent), None)
                if oldest is not None:
                    del self._silent[oldest]
                    with suppress(OSError):
                        oldest.shutdown(SHUT_RDWR)
            if self._slots.acquire(timeout=0.05):
                return True
        return False

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        connection = own_socket(request)
        with self._one_at_a_time:
            self._silent[connection] = None
        try:
            super().process_request_thread(connection, client_address)
        finally:
            self._slots.release()

    def mark_active(self, connection: socket) -> None:
        """Exempt a connection from being dropped, because it has sent its request or is about to close."""
        with self._one_at_a_time:
            self._silent.pop(connection, None)

    def shutdown_request(self, request: Any) -> None:
        self.mark_active(request)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore the error, which means that the client has disconnected."""


class _Handler(BaseHTTPRequestHandler):
    server: _Server

    def setup(self) -> None:
        """Read the request line and all headers within ``IN_TIME`` seconds."""
        super().setup()
        until, head = time.monotonic() + IN_TIME, b""
        while b"\r\n\r\n" not in head and b"\n\n" not in head and len(head) < _LONGEST:
            self.connection.settimeout(max(0.001, until - time.monotonic()))
            received = self.connection.recv(4096)
            if not received:
                raise ConnectionAbortedError
            head += received
        self.server.mark_active(self.connection)
        self.connection.settimeout(IN_TIME)
        self.rfile = BytesIO(head)

    def do_GET(self) -> None:
        status, kind, body = self.server.endpoint.answer(self.path, self.headers.get("Accept", ""))
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_HEAD = do_GET  # noqa: N815 - as above

    def version_string(self) -> str:
        """Return the ``Server`` header without disclosing version numbers."""
        return "effectlog"

    def log_message(self, *_: Any) -> None:
        """Log nothing, because probes arrive every few seconds."""


# Otherwise a child that outlives this worker would block the port for the next one.
_open: WeakSet[HealthEndpoint] = abandoned_in_child(HealthEndpoint.close)
