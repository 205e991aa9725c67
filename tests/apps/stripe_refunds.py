"""Refunds through Stripe's SDK without naming a key: ``stripe_refunds.py STORE URL HOW``.

It uses only what every released build offers. The SDK is first imported inside the effect. The process kills
itself at the place that DIES names: ``before`` or ``after`` the request, or after it was ``refused``.
"""

import inspect
import os
import signal
import sys

from effectlog import EffectLog, Retry, RunHeld, durable_task, effect, operation_id
from effectlog.destinations import STRIPE

STORE, URL, HOW = sys.argv[1:]
HAS_ALERTS = "after_doubt" in inspect.signature(effect).parameters


def die_if(place: str) -> None:
    if os.environ.get("DIES") == place:
        os.kill(os.getpid(), signal.SIGKILL)


@effect(key="refund:{intent}", destination=STRIPE.replace(settle=0), not_applied=ConnectionRefusedError)
def refund(intent: str) -> str:
    assert "stripe" not in sys.modules
    die_if("before")
    if os.environ.get("DIES") == "refused":
        raise ConnectionRefusedError
    import stripe

    stripe.api_key, stripe.api_base = "sk_test_local", URL
    key = {"id": operation_id, "own": lambda: f"refund-{intent}"}.get(HOW, lambda: None)()
    try:
        made = stripe.Refund.create(payment_intent=intent, idempotency_key=key)
    except Exception:
        print("fell back")  # A hold must not get here.
        raise
    die_if("after")
    return made.id


# A kill cuts it off, so only a declaration can make it harmless. The earlier build has none.
@effect(key="last words", in_doubt="resend", **({"after_doubt": True} if HAS_ALERTS else {}))
def last_words() -> None:
    die_if("refused")


@durable_task(retry=Retry(max_attempts=9, delay=0))
def take_back(intent: str) -> str:
    try:
        return refund(intent)
    except ConnectionRefusedError:
        last_words()  # Its started record is committed after the failure.
        raise


with EffectLog(STORE, check_store=False) as log:
    try:
        print(log.sync.run(take_back.with_options(idempotency_key="once"), "pi_1"))
    except RunHeld as held:
        print("held:", log.sync.get_run(held.run_id).record().effects[0].error)
