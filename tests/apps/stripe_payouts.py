"""Pays connected accounts through Stripe's SDK, in one effect: ``stripe_payouts.py STORE URL SELLER...``.

Each start makes one attempt of the same run, and prints how it has ended. 0.2 can run it too.
"""

import sys

import stripe

from effectlog import EffectLog, NotApplied, Retry, RunFailed, RunHeld, durable_task, effect
from effectlog.destinations import STRIPE

STORE, stripe.api_base, *SELLERS = sys.argv[1:]
stripe.api_key, stripe.max_network_retries = "sk_test_local", 0


@effect(key="payouts", destination=STRIPE.replace(settle=0))
def pay_out() -> None:
    for seller in SELLERS:
        stripe.Payout.create(amount=5, currency="eur", stripe_account=seller)


@durable_task(key="today", name="payday", retry=Retry(max_attempts=1))
def payday() -> None:
    pay_out()


with EffectLog(STORE, check_store=False) as log:
    for run in log.sync.list_runs():
        if run.state == "held":
            log.sync.resolve(run.id, "payouts", NotApplied(), by="Ada")
        else:
            log.sync.get_run(run.id).retry()
    try:
        payday()
        print("paid")
    except RunFailed:
        print("in doubt" if log.sync.list_doubts() else "not applied")
    except RunHeld:
        print("held")
