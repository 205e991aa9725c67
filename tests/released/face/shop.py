"""A small shop, whose runs come to every state that each released build knows. Keep its names."""

from __future__ import annotations

import os
import time
from datetime import datetime

from effectlog import Destination, Rate, Retry, Unknown, current_log, durable_task, effect, signal

BANK = Destination("face-bank", key_field="Idempotency-Key")
SLOW = Destination("face-slow", rate=Rate(1, 3600, burst=1))


@effect(key="pay:{order}", destination=BANK)
def pay(order: str) -> str:
    return f"receipt of {order}"


@effect(key="collect:{order}", destination=BANK)
def collect(order: str) -> str:
    if "FACE_HANGS" in os.environ:
        time.sleep(60)
    return f"collected {order}"


@effect(key="wire:{order}", in_doubt="hold", destination=BANK)
def wire(order: str) -> str:
    raise TimeoutError("no answer")


@effect(key="mail:{order}", in_doubt=lambda order: Unknown(retry_after=3600))
def mail(order: str) -> str:
    raise TimeoutError("no answer")


@durable_task(on="order.placed")
def buy(order: str) -> str:
    return pay(order)


@durable_task
def hang(order: str) -> str:
    return collect(order)


@durable_task(retry=Retry(max_attempts=2, delay=0.01))
def fail(order: str) -> None:
    pay(order)
    raise ValueError(f"{order} is wrong")


@durable_task
def transfer(order: str) -> list[str]:
    return [pay(order), wire(order)]


@effect(key="refund:{order}", approval="Refund {order}?")
def refund(order: str) -> str:
    return f"refunded {order}"


@effect(key="trickle:{order}", destination=SLOW)
def trickle(order: str) -> str:
    return order


@signal(key="delivered:{order}")
def delivered(order: str) -> str: ...


@durable_task
def thank(order: str) -> str:
    return mail(order)


@durable_task
def give_back(order: str) -> str:
    return refund(order)


@durable_task
def ship(order: str) -> str:
    return delivered(order)


@durable_task
def trickles(order: str) -> list[str]:
    return [trickle(f"{order}-{number}") for number in range(2)]


@durable_task
def family(order: str) -> str:
    return current_log().sync.enqueue(buy.with_options(idempotency_key=order), order).result()


@durable_task(every="0 0 1 1 *")
def yearly(tick: datetime) -> None: ...


TASKS = {
    "approved": give_back,
    "asked": give_back,
    "bought": buy,
    "failed": fail,
    "held": transfer,
    "looked up": thank,
    "parent": family,
    "rejected": give_back,
    "shipped": ship,
    "slow": trickles,
}
"""What becomes of a run of each."""
