"""The demo's destination, which accepts charges over HTTP and stores them in its own SQLite file.

``POST /charges`` creates a charge. A request that repeats an ``Idempotency-Key`` gets the original response.
``POST /slow/charges`` also charges, but delays an order's first response until the client disconnects. The
delay lets the demo kill a worker after the charge is accepted but before the response arrives.
``GET /orders/ORDER`` returns an order's first charge and its counts.
"""

from __future__ import annotations

import json
import sqlite3
import sys
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from typing import Any

from effectlog._base.http_server import PromptServer
from effectlog._tools.demo import report

_PATIENCE = 10.0
"""Maximum number of seconds to delay a response."""

_SCHEMA = """
CREATE TABLE requests (id INTEGER PRIMARY KEY, charged TEXT NOT NULL, key TEXT);
CREATE TABLE effects (id INTEGER PRIMARY KEY, charged TEXT NOT NULL, key TEXT UNIQUE, cents INTEGER NOT NULL);
"""


class _Book:
    """Records requests and accepted charges separately. A charge and its key are stored atomically."""

    def __init__(self, path: str) -> None:
        self._mutex = threading.Lock()
        self._db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        self._db.executescript(_SCHEMA)

    def charge(self, order: str, cents: int, key: str | None) -> tuple[int, bool, dict[str, int]]:
        """Record a request. Return the charge's number, whether the charge is new, and the order's counts."""
        with self._mutex:
            self._db.execute("INSERT INTO requests (charged, key) VALUES (?, ?)", (order, key))
            made = self._db.execute(
                "INSERT INTO effects (charged, key, cents) VALUES (?, ?, ?) ON CONFLICT DO NOTHING "
                "RETURNING id",
                (order, key, cents),
            ).fetchone()
            found = made or self._db.execute("SELECT id FROM effects WHERE key = ?", (key,)).fetchone()
            return int(found[0]), made is not None, self._counts(order)

    def search(self, order: str) -> dict[str, Any]:
        """Return an order's first charge or None, and its numbers of requests and accepted effects."""
        with self._mutex:
            found = self._db.execute("SELECT 'ch_' || min(id) FROM effects WHERE charged = ?", (order,))
            return {"charge": found.fetchone()[0], **self._counts(order)}

    def _counts(self, order: str) -> dict[str, int]:
        query = "SELECT count(*) FROM {} WHERE charged = ?"
        return {
            table: self._db.execute(query.format(table), (order,)).fetchone()[0]
            for table in ("requests", "effects")
        }


class _Handler(BaseHTTPRequestHandler):
    book: _Book

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        number, made, counts = self.book.charge(body["order"], body["cents"], self.headers["Idempotency-Key"])
        report("accepted" if made else "duplicate", order=body["order"], nth=counts["effects"])
        if self.path.startswith("/slow/") and counts["requests"] == 1:
            self.connection.settimeout(_PATIENCE)
            with suppress(OSError):
                self.connection.recv(1)  # Returns when the client disconnects.
        self._respond({"charge": f"ch_{number}"})

    def do_GET(self) -> None:
        self._respond(self.book.search(self.path.rpartition("/")[2]))

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - the base class's name
        """Suppress the access log, because the demo prints its own timeline."""

    def _respond(self, body: dict[str, Any]) -> None:
        data = json.dumps(body).encode()
        with suppress(OSError):  # The demo may have killed the client on purpose.
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)


def main(path: str) -> None:
    from effectlog._tools.demo import exit_with_parent  # noqa: F401, PLC0415 - importing it is using it

    handler = type("Handler", (_Handler,), {"book": _Book(path)})
    server = PromptServer(("127.0.0.1", 0), handler)
    report("listening", url=f"http://127.0.0.1:{server.server_address[1]}")
    server.serve_forever()


if __name__ == "__main__":
    main(sys.argv[1])
