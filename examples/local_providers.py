"""Play Stripe and a mail server on this machine: ``python local_providers.py STRIPE_PORT SMTP_PORT``.

Each request prints a line. Nothing is charged or delivered. These values cause trouble:

- The card ``pm_empty`` is declined. So is ``pm_payday``, but only the first time.
- The card ``pm_flaky`` is charged, but the answer is lost. For ``pm_flaky_empty``, a decline is lost.
- The card ``pm_unknown`` gets a 400, and ``pm_broken`` a 500. Each is stored under its idempotency key.
- Mail to ``typo@...`` is refused for good.
"""

import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any
from urllib.parse import parse_qsl

from aiosmtpd.controller import Controller

Answer = tuple[int, dict[str, Any]]
requests: dict[str, tuple[dict[str, str], Answer]] = {}
"""The first request under each idempotency key, and its answer."""
charged: list[str] = []
until_payday = {"pm_payday"}


def error(status: int, kind: str, message: str) -> Answer:
    print("stripe:", message)
    return status, {"error": {"type": kind, "message": message}}


def charge(form: dict[str, str]) -> Answer:
    card = form.get("payment_method", "")
    if card == "pm_unknown":
        return error(400, "invalid_request_error", "no such card")
    if card == "pm_broken":
        return error(500, "api_error", "internal error")
    if "empty" in card or card in until_payday:
        until_payday.discard(card)
        return error(402, "card_error", "declined")
    charged.append(card)
    print("stripe: charged", card)
    return 200, {"id": f"pi_{len(charged)}", "object": "payment_intent", "status": "succeeded"}


class Stripe(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        key = self.headers["Idempotency-Key"]
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        is_repeat = key in requests and requests[key][0] == form
        if key not in requests:
            requests[key] = form, (answer := charge(form))
            if "flaky" in form.get("payment_method", ""):
                return
        elif not is_repeat:
            answer = error(400, "idempotency_error", "this key was used with other parameters")
        else:
            print("stripe: repeats its answer")
            answer = requests[key][1]
        self.send_response_only(answer[0])
        if is_repeat:
            self.send_header("Idempotent-Replayed", "true")
        self.end_headers()
        self.wfile.write(json.dumps(answer[1]).encode())


class MailServer:
    async def handle_DATA(self, _server: Any, _session: Any, envelope: Any) -> str:  # noqa: N802
        refused = envelope.rcpt_tos[0].startswith("typo")
        print("mail:", "refused" if refused else "accepted", *envelope.rcpt_tos)
        return "550 No such user" if refused else "250 OK"


if __name__ == "__main__":
    stripe_port, smtp_port = map(int, sys.argv[1:])
    Controller(MailServer(), "127.0.0.1", smtp_port, server_hostname="localhost", ready_timeout=30).start()
    with HTTPServer(("127.0.0.1", stripe_port), Stripe) as server:
        print("listening")
        server.serve_forever()
