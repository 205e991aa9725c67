"""Play the warehouse of ``stripe_shop.py`` on this machine: ``python local_warehouse.py PORT``.

``POST /shipments`` ships an order once for each ``Idempotency-Key``, and prints a line. An order whose id
begins with ``X`` is out of stock.
"""

import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer


class Warehouse(HTTPServer):
    """It answers one request at a time, so no key is ever in flight."""

    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.answers: dict[str, tuple[str, int]] = {}
        self.shipped: list[str] = []

    def answer(self, order: str, key: str) -> int:
        if key not in self.answers:
            in_stock = not order.startswith("X")
            print("warehouse:", "shipped" if in_stock else "has no stock for", ascii(order)[1:-1])
            self.shipped += [order] if in_stock else []
            self.answers[key] = order, 201 if in_stock else 409
        first, status = self.answers[key]
        return status if first == order else 422


class Handler(BaseHTTPRequestHandler):
    server: Warehouse

    def do_POST(self) -> None:
        order = json.loads(self.rfile.read(int(self.headers["Content-Length"]))).get("order")
        key = self.headers["Idempotency-Key"]
        is_valid = self.path == "/shipments" and order and key
        self.send_response_only(self.server.answer(order, key) if is_valid else 400)
        self.send_header("Content-Length", "0")
        self.end_headers()


if __name__ == "__main__":
    with Warehouse(int(sys.argv[1])) as warehouse:
        print("listening")
        warehouse.serve_forever()
