"""Wrap a payment that is made with Stripe's SDK. A local server plays Stripe.

The first process is killed after Stripe has charged the card. The next call resends the request with the same
idempotency key, and gets the first answer. A second order is declined, and then paid with another card.
"""

import json
import subprocess
import sys
import threading
from contextlib import chdir
from http.server import BaseHTTPRequestHandler, HTTPServer
from tempfile import TemporaryDirectory

import stripe

from effectlog import EffectLog, durable_task, effect
from effectlog.destinations import STRIPE


# STRIPE gives the SDK a stable idempotency key, and makes a decline final for that card.
# Ignoring `card` keeps it out of the store, and lets another card follow a decline.
@durable_task(key="order:{order}", ignore=["card"])
@effect(key="charge", destination=STRIPE, in_doubt="resend")
def pay(order: str, cents: int, card: str) -> str:
    intent = stripe.PaymentIntent.create(
        amount=cents, currency="eur", payment_method=card, confirm=True, metadata={"order": order}
    )
    return intent.id


def check_out(order: str, cents: int, card: str) -> None:
    try:
        print(order, "is paid by", pay(order, cents, card))
    except stripe.CardError:
        print(order, "is declined")


# The rest is the demonstration.

answers: dict[str, tuple[int, object]] = {}
to_kill: list[subprocess.Popen[bytes]] = []


class LocalStripe(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        key, body = self.headers["Idempotency-Key"], self.rfile.read(int(self.headers["Content-Length"]))
        if key in answers:
            print("  Stripe knows the key, and repeats its answer")
        elif b"Declined" in body:
            print("  Stripe declines the card")
            answers[key] = 402, {"error": {"type": "card_error", "message": "Your card was declined."}}
        else:
            print("  Stripe charges the card")
            answers[key] = 200, {"id": f"pi_{len(answers) + 1}", "object": "payment_intent"}
        if to_kill:
            to_kill.pop().kill()
            return
        status, answer = answers[key]
        self.send_response_only(status)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())


def main(server: HTTPServer) -> None:
    stripe.api_base = f"http://127.0.0.1:{server.server_port}"
    with subprocess.Popen([sys.executable, __file__, stripe.api_base]) as first:
        to_kill.append(first)
        threading.Thread(target=server.serve_forever, daemon=True).start()
    print("The first process was killed before the answer arrived.")
    with EffectLog("shop.db"):
        check_out("A-42", 1999, "pm_card_visa")
        check_out("A-42", 1999, "pm_card_visa")  # A second click sends nothing.
        for card in ("pm_card_visa_chargeDeclined", "pm_card_visa_chargeDeclined", "pm_card_visa"):
            check_out("B-7", 500, card)
    server.shutdown()


if __name__ == "__main__":
    stripe.api_key = "sk_test_local"
    if sys.argv[1:]:  # The first process.
        stripe.api_base = sys.argv[1]
        with EffectLog("shop.db"):
            check_out("A-42", 1999, "pm_card_visa")
    else:
        with TemporaryDirectory() as folder, chdir(folder), HTTPServer(("127.0.0.1", 0), LocalStripe) as http:
            main(http)
