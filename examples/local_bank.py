"""Play the bank of ``seller_payouts.py`` on this machine: ``python local_bank.py PORT``.

It has no idempotency keys, so it books every valid request, even one whose reference it has seen.

- ``POST /transfers`` takes JSON with ``iban``, ``cents`` and ``reference``, and returns the transfer (201).
  It answers 422 to an invalid field or a closed account, and 402 if the balance is too low.
- ``GET /transfers?reference=...`` lists the transfers with that reference, once they are ``lag`` seconds old.
- ``GET /statements/2026-11.csv`` exports the transfers that were booked in that month, in UTC.

More than ``rate`` requests in a second get 429 with ``Retry-After``. Nothing is booked for any 4xx.
"""

import csv
import io
import json
import re
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

type Answer = tuple[int, object]
"""A status, and a body: text for CSV, and anything else for JSON."""


@dataclass(frozen=True)
class Transfer:
    id: str
    iban: str
    cents: int
    reference: str
    booked_at: float


def is_iban(text: object) -> bool:
    """Check the form and the check digits, but not each country's length."""
    if not (isinstance(text, str) and re.fullmatch(r"[A-Z]{2}[0-9]{2}[A-Z0-9]{11,30}", text)):
        return False
    return int("".join(str(int(character, 36)) for character in text[4:] + text[:4])) % 97 == 1


class Bank(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, port: int = 0, now: Callable[[], float] = time.time) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.now = now
        self.rate, self.lag, self.balance = 25, 120.0, 100_000_000
        self.closed_accounts: set[str] = set()
        self.transfers: list[Transfer] = []
        self._recent: list[float] = []
        self._lock = threading.Lock()

    def answer(self, method: str, url: str, body: bytes) -> Answer:
        parts = urlsplit(url)
        with self._lock:
            self._recent = [at for at in self._recent if at > self.now() - 1]
            if len(self._recent) >= self.rate:
                return 429, {"error": "too many requests"}
            self._recent.append(self.now())
            if (method, parts.path) == ("POST", "/transfers"):
                return self._book(body)
            if (method, parts.path) == ("GET", "/transfers"):
                return self._search(parse_qs(parts.query).get("reference", [""])[0])
            if method == "GET" and (month := re.fullmatch(r"/statements/(\d{4}-\d\d)\.csv", parts.path)):
                return 200, self._statement(month[1])
        return 404, {"error": "no such endpoint"}

    def _book(self, body: bytes) -> Answer:
        try:
            order = json.loads(body)
            iban, cents, reference = order["iban"], order["cents"], order["reference"]
        except ValueError, KeyError, TypeError:
            return 400, {"error": "send JSON with iban, cents and reference"}
        if refusal := self._refusal(iban, cents, reference):
            return 422, {"error": refusal}
        if cents > self.balance:
            return 402, {"error": "insufficient funds"}
        self.balance -= cents
        self.transfers.append(Transfer(f"tr_{len(self.transfers) + 1}", iban, cents, reference, self.now()))
        return 201, asdict(self.transfers[-1])

    def _refusal(self, iban: object, cents: object, reference: object) -> str | None:
        if not is_iban(iban):
            return "invalid IBAN"
        if iban in self.closed_accounts:
            return "account closed"
        if type(cents) is not int or cents <= 0:
            return "invalid amount"
        if not (isinstance(reference, str) and re.fullmatch(r"[A-Za-z0-9/?:().,'+ -]{1,140}", reference)):
            return "invalid reference"
        return None

    def _search(self, reference: str) -> Answer:
        if not reference:
            return 400, {"error": "give a reference"}
        indexed = (one for one in self.transfers if one.booked_at <= self.now() - self.lag)
        return 200, [asdict(one) for one in indexed if one.reference == reference]

    def _statement(self, month: str) -> str:
        lines = csv.writer(text := io.StringIO(), lineterminator="\n")
        lines.writerow(["id", "date", "iban", "amount", "reference", "status"])
        for one in self.transfers:
            day = datetime.fromtimestamp(one.booked_at, UTC).date().isoformat()
            if day.startswith(month):
                lines.writerow([one.id, day, one.iban, f"{one.cents / 100:.2f}", one.reference, "booked"])
        return text.getvalue()


class Handler(BaseHTTPRequestHandler):
    server: Bank

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, answer = self.server.answer(self.command, self.path, body)
        content = (answer if isinstance(answer, str) else json.dumps(answer)).encode()
        self.send_response_only(status)
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            self.send_header("Retry-After", "1")
        self.send_header("Content-Type", "text/csv" if isinstance(answer, str) else "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def do_GET(self) -> None:
        self.do_POST()


if __name__ == "__main__":
    with Bank(int(sys.argv[1])) as bank:
        print("listening")
        bank.serve_forever()
