"""A local server that keeps idempotency keys as Stripe documents it."""

from __future__ import annotations

import json
import threading
from contextlib import AbstractContextManager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from support.peers import in_thread


class StripeServer(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.keys: list[str] = []
        """The key of each write that arrived."""
        self.applied: dict[str, tuple[str, bytes]] = {}
        """The path and body of each write that took effect, by its account, if named, and key."""
        self.refusals: list[int | None] = []
        """The status with which each of the next writes is refused, or None if it is executed."""
        self.fails: int | None = None
        """The status with which the execution of every write fails, such as a 400 for an empty balance."""
        self.stored: dict[str, int] = {}
        """The status of each error that is kept under its key."""
        self.marks_repeats = True
        """Whether a stored error is repeated with its header, which a proxy may drop."""
        self.loses = 0
        """How many of the next responses are lost."""
        self.locked = False
        """Whether a 429 is a lock timeout, which the SDK retries, rather than a rate limit."""
        self.read_status = 404
        self.lock = threading.Lock()


class _Handler(BaseHTTPRequestHandler):
    server: StripeServer

    def do_POST(self) -> None:
        server, key = self.server, self.headers["Idempotency-Key"]
        request = (self.path, self.rfile.read(int(self.headers["Content-Length"] or 0)))
        with server.lock:
            server.keys.append(key)
            account = (self.headers["Stripe-Account"] or self.headers["Stripe-Context"] or "").split("/")[-1]
            key = key if account in ("", "platform") else f"{account} {key}"
            refusal = server.refusals.pop(0) if server.refusals else None
            repeats = key in server.stored
            if refusal == 402:
                server.stored.setdefault(key, 402)
            if refusal:
                self._refuse(refusal)
                return
            if server.fails and key not in server.applied:
                server.stored.setdefault(key, server.fails)
            if key in server.stored:
                if server.loses:
                    server.loses -= 1
                else:
                    self._refuse(server.stored[key], replayed=repeats and server.marks_repeats)
                return
            replayed = key in server.applied
            first = server.applied.setdefault(key, request)
            number = list(server.applied).index(key) + 1
            if server.loses:
                server.loses -= 1
                return
        misused = {"error": {"type": "idempotency_error", "message": "other parameters"}}
        self.send_response(200 if first == request else 409 if self.path.startswith("/v2/") else 400)
        if replayed:
            self.send_header("Idempotent-Replayed", "true")
        self.end_headers()
        self.wfile.write(json.dumps({"id": f"re_{number}"} if first == request else misused).encode())

    do_DELETE = do_POST

    def do_GET(self) -> None:
        self._refuse(self.server.read_status)

    def _refuse(self, status: int, *, replayed: bool = False) -> None:
        kind, code = ("card_error", "card_declined") if status == 402 else ("invalid_request_error", "other")
        self.send_response(status)
        if replayed:
            self.send_header("Idempotent-Replayed", "true")
        if status == 429 and self.server.locked:
            code = "lock_timeout"
            self.send_header("Stripe-Should-Retry", "true")
        self.end_headers()
        self.wfile.write(
            json.dumps({"error": {"type": kind, "code": code, "message": f"no: {status}"}}).encode()
        )

    def log_message(self, *_: object) -> None:
        pass


def stripe_server() -> AbstractContextManager[StripeServer]:
    return in_thread(StripeServer())
