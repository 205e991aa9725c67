"""Play the shop of ``support_chat.py`` on this machine: ``python local_shop.py PORT``.

It has the orders a-1, a-2 and a-3. It refunds once for each ``Idempotency-Key``, but sends a mail for each
request. Each refund and each mail prints a line.
"""

import json
import sys
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

PRICES = {"a-1": 1999, "a-2": 25_000, "a-3": 500}


class Shop(ThreadingHTTPServer):
    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.lock = threading.Lock()
        self.refunds: dict[str, tuple[str, int]] = {}
        """The order and the cents, by key."""
        self.mailed: list[str] = []

    def answer(self, request: str, fields: dict[str, Any], key: str | None) -> tuple[int, str]:
        order = fields.get("order", request.rpartition("/")[2])
        if order not in PRICES:
            return 404, "There is no such order."
        with self.lock:
            paid = self.paid(order)
            refunded = f"{paid} cents of order {order} are refunded." if paid else ""
            if request == f"GET /orders/{order}":
                state = f"Order {order} is on its way, and has cost {PRICES[order]} cents."
                return 200, f"{state} {refunded}".strip()
            if request == f"GET /refunds/{order}":
                return (200, refunded) if paid else (404, "This order has no refund.")
            if request == "POST /refunds" and key and isinstance(fields.get("cents"), int):
                return self.refund(order, fields["cents"], key)
            if request == "POST /mail" and fields.get("text"):
                print("shop: mailed the customer of", order)
                self.mailed.append(order)
                return 202, "The mail is sent."
        return 400, "The request is incomplete."

    def paid(self, order: str) -> int:
        return sum(cents for one, cents in self.refunds.values() if one == order)

    def refund(self, order: str, cents: int, key: str) -> tuple[int, str]:
        if key not in self.refunds:
            left = PRICES[order] - self.paid(order)
            if not 0 < cents <= left:
                return 422, f"Only {left} cents are left to refund."
            print("shop: refunded", cents, "cents of", order)
            self.refunds[key] = order, cents
        if self.refunds[key] != (order, cents):
            return 422, "The key was used for another refund."
        return 200, f"{cents} cents of order {order} are refunded."


class Handler(BaseHTTPRequestHandler):
    server: Shop

    def do_POST(self) -> None:
        fields = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
        with suppress(ConnectionError):  # The client has died.
            status, text = self.server.answer(
                f"{self.command} {self.path}", fields, self.headers["Idempotency-Key"]
            )
            self.send_response_only(status)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode("ascii"))

    do_GET = do_POST  # noqa: N815


if __name__ == "__main__":
    with Shop(int(sys.argv[1])) as shop:
        print("listening")
        shop.serve_forever()
