"""A shop that pays through Stripe's SDK, written for 0.5: ``stripe_repeats.py STORE URL TASK [CARD]``."""

import os
import sys
from contextlib import suppress

import stripe

from effectlog import EffectLog, current_attempt, durable_task, effect, operation_id
from effectlog.destinations import STRIPE

store, stripe.api_base, name, *card = sys.argv[1:]
stripe.api_key, stripe.max_network_retries = "sk_test_x", 0
CONTRACT = STRIPE.replace(settle=0)


@effect(key="pay", name="repeats.pay", destination=CONTRACT)
def pay(card: str) -> str:
    try:
        return stripe.Charge.create(amount=5, source=card).id
    finally:
        if card == "killed" and current_attempt().number == 1:
            os.kill(os.getpid(), 9)


@effect(key="pay", name="repeats.book", destination=CONTRACT)
def book_and_pay() -> str:
    return stripe.Charge.create(amount=5, metadata={"entry": operation_id()}).id


@durable_task(key="one", name="repeats.plain", retry="caller")
def plain() -> str:
    return pay("visa")


@durable_task(key="one", name="repeats.ledger", retry="caller")
def ledger() -> str:
    return book_and_pay()


@durable_task(key="one", name="repeats.checkout", ignore="card")
def checkout(card: str) -> str:
    return pay(card)


@durable_task(key="one", name="repeats.catches", retry="caller")
def catches() -> str:
    for _ in range(3):
        with suppress(stripe.APIError):
            return pay("visa")
    return "gave up"


with EffectLog(store):
    try:
        print(globals()[name](*card))
    except Exception as error:
        known = (kind.__name__ for kind in type(error).__mro__)
        print(next(one for one in known if one.endswith(("Error", "Conflict", "Held"))))
