"""A bank that forgets no payment and checks no key, can be down in two ways, and exports what it did."""

from __future__ import annotations

import csv
import io
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import unquote


class Bank:
    """While it is down, every second payment is made and its answer lost; the others never arrive."""

    def __init__(self) -> None:
        self.down = False
        self.payments: list[dict[str, Any]] = []
        self.url = ""
        self.asked = threading.Event()
        """Somebody asks about a payment."""
        self.answers = threading.Event()
        """Unless this is set, whoever asks waits."""
        self.answers.set()
        self._lock = threading.Lock()

    def pay(self, asked: dict[str, Any]) -> dict[str, Any] | None:
        """The payment, or None where the caller gets no answer."""
        with self._lock:
            if self.down and asked["invoice"] % 2:
                return None
            payment = asked | {"id": f"p-{len(self.payments)}", "status": "paid"}
            self.payments.append(payment)
            return None if self.down else payment

    def paid(self) -> list[int]:
        """The invoices of all payments, in order."""
        return sorted(payment["invoice"] for payment in self.payments)

    def export(self) -> str:
        """What it did, as people download it."""
        text = io.StringIO()
        columns = ["id", "reference", "amount", "status"]
        rows = csv.DictWriter(text, columns, extrasaction="ignore", delimiter=";")
        rows.writeheader()
        rows.writerows(self.payments)
        return text.getvalue()


@contextmanager
def open_bank() -> Iterator[Bank]:
    """Serve one for other processes."""
    bank = Bank()

    class Door(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            payment = bank.pay(asked)
            if payment is not None:
                self._answer(200, payment)

        def do_GET(self) -> None:
            bank.asked.set()
            bank.answers.wait()
            reference = unquote(self.path.removeprefix("/"))
            found = [payment for payment in bank.payments if payment["reference"] == reference]
            self._answer(503 if bank.down else 200, found)

        def _answer(self, status: int, body: Any) -> None:
            data = json.dumps(body).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

        def log_message(self, *_: Any) -> None:
            pass

    class Server(ThreadingHTTPServer):
        request_queue_size = 500
        daemon_threads = True

    with Server(("127.0.0.1", 0), Door) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        bank.url = f"http://127.0.0.1:{server.server_port}"
        try:
            yield bank
        finally:
            bank.answers.set()
            server.shutdown()
