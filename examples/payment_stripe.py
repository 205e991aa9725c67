"""Wrap a payment that charges a saved card in one request of Stripe's SDK. A local server plays Stripe.

The first process is killed after Stripe has charged the card. The next call resends the request with the same
idempotency key, and gets the first answer. A second order is declined, and then paid with another card.
"""

import subprocess
import sys
import threading
from contextlib import chdir
from tempfile import TemporaryDirectory
from typing import Any

import stripe
from local_stripe import Stripe

from effectlog import EffectLog, durable_task, effect
from effectlog.destinations import STRIPE


class NotPaid(Exception):
    """Stripe has accepted the request, but the money hasn't arrived."""


# STRIPE gives the SDK a stable idempotency key, and makes a decline final for that card.
@effect(key="charge", destination=STRIPE, in_doubt="resend")
def charge(order: str, cents: int, customer: str, card: str) -> str:
    intent = stripe.PaymentIntent.create(
        amount=cents,
        currency="eur",
        customer=customer,
        payment_method=card,
        confirm=True,
        off_session=True,  # The customer is absent, so a bank's request for 3-D Secure is a decline.
        metadata={"order": order},
    )
    return intent.id


# Cron must repeat this call, because no worker can: ignoring `card` lets another card follow a decline, and
# keeps it out of the store. For a task that a worker finishes, see stripe_shop.py.
@durable_task(name="pay", key="order:{order}", retry="caller", ignore=["card"])
def pay(order: str, cents: int, customer: str, card: str) -> str:
    payment = charge(order, cents, customer, card)
    # Read the status outside the effect, because a recorded "processing" would stay for good.
    if (status := stripe.PaymentIntent.retrieve(payment).status) != "succeeded":
        raise NotPaid(status)
    return payment


def check_out(order: str, cents: int, customer: str, card: str) -> None:
    try:
        print(order, "is paid by", pay(order, cents, customer, card))
    except stripe.CardError:
        print(order, "is declined")
    except NotPaid as error:
        print(order, "isn't paid:", error)


# The rest is the demonstration.

to_kill: list[subprocess.Popen[bytes]] = []


class KillingStripe(Stripe):
    def succeed(self, intent: dict[str, Any]) -> dict[str, Any]:
        for process in to_kill:
            process.kill()
            process.wait()
        return super().succeed(intent)


def main(server: Stripe) -> None:
    stripe.api_base = server.url
    with subprocess.Popen([sys.executable, __file__, server.url]) as first:
        to_kill.append(first)
        threading.Thread(target=server.serve_forever, daemon=True).start()
    with server.lock:
        print("The first process was killed before the answer arrived.")
    with EffectLog("shop.db"):
        check_out("A-42", 1999, "cus_ann", "pm_ann")
        check_out("A-42", 1999, "cus_ann", "pm_ann")  # Another call sends nothing.
        for card in ("pm_ann_expired", "pm_ann_expired", "pm_ann"):
            check_out("B-7", 500, "cus_ann", card)
    server.shutdown()


if __name__ == "__main__":
    stripe.api_key = "sk_test_local"
    if sys.argv[1:]:  # The first process.
        stripe.api_base = sys.argv[1]
        with EffectLog("shop.db"):
            check_out("A-42", 1999, "cus_ann", "pm_ann")
    else:
        with TemporaryDirectory() as folder, chdir(folder), KillingStripe() as local:
            main(local)
