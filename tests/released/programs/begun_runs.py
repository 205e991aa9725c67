"""A shop that was written for 0.6: ``begun_runs.py STORE TASK [NAME=FAULT ...]``.

It prints each request with its operation id, each warning's code, and how the call has ended.
"""

import asyncio
import contextlib
import enum
import os
import sys
import warnings

from effectlog import Destination, EffectLog, RunHeld, durable_task, effect, fact, operation_id

store, name, *words = sys.argv[1:]
given = dict(word.split("=") for word in words)
USUAL = {
    "destination": Destination("shop", key_field="Idempotency-Key", retention=3600, settle=0),
    "not_applied": ConnectionRefusedError,
}


class Way(str, enum.Enum):  # noqa: UP042 - a StrEnum is formatted as its value, and this is not
    CARD = "card"
    WALLET = "wallet"


class LostAnswer(TimeoutError):
    pass


def request(to: str) -> None:
    print("request", to, operation_id(), flush=True)
    if given.get(to) == "kill":
        os.kill(os.getpid(), 9)
    if to in given:
        raise {"lost": LostAnswer, "down": ConnectionRefusedError}[given[to]]


@effect(key=lambda way, cents=100: way, **USUAL)
def pay(way: Way, cents: int = 100) -> None:
    request(way.value)


@effect(key=lambda: Way.CARD, approval="Pay out?", **USUAL)
def pay_out() -> None:
    request("card")


@effect(key="mail:{to}", **USUAL)
async def mail(to: str) -> None:
    request(to)


@effect(key="ship", **USUAL)
def ship() -> None:
    request("ship")


def task(function, **options):
    return durable_task(**{"key": "order", "retry": "caller", "on_divergence": "hold"} | options)(function)


pay_by = task(lambda way: pay(way), key=lambda way: way, name="pay_by")  # noqa: PLW0108 - no sender


@task
def plain() -> None:
    pay(Way.CARD)


@durable_task(key="order", ignore="session")
def ignoring(session: str = "") -> None:
    pay(Way.CARD)


@task
def approved() -> None:
    pay_out()


@task
def child() -> None:
    pay_by(Way.CARD)
    ship()


@task
def other_child() -> None:
    if "ship" in given:
        ship()
    pay_by(Way.WALLET)


@task
def conflict() -> None:
    try:
        pay(Way.CARD, int(given.get("cents", 100)))
    except Exception:
        pay(Way.WALLET)
    ship()


@effect(key="mail:{to}" if "cured" in given else "mail", **USUAL)
def notify(to: str) -> None:
    request(to)


@task
def reused_key() -> None:
    for to in ("ann", "bob"):
        with contextlib.suppress(Exception):
            notify(to)
    ship()


@task
def reused_fact() -> None:
    for number, to in enumerate(("ann", "bob")):
        with contextlib.suppress(Exception):
            asyncio.run(mail(fact(f"to {to}" if number and "cured" in given else "to", to.lower)))
    ship()


@effect(key="fill", **USUAL)
def fill(order: dict[str, str]) -> None:
    request("card")
    order["state"] = "paid"


@task
def written() -> None:
    fill({})
    ship()


@task
def fail_over() -> None:
    try:
        pay(Way.CARD)
    except ConnectionRefusedError:
        pay(Way.WALLET)
    ship()


@task
async def mails() -> None:
    for outcome in await asyncio.gather(mail("ann"), mail("bob"), return_exceptions=True):
        if outcome is not None:
            raise outcome


warnings.showwarning = lambda message, *_: print(str(message).split()[-1])
with EffectLog(store) as log:
    for run in log.sync.list_runs(state="failed") if "cured" in given else ():
        log.sync.get_run(run.id).retry()
    try:
        if asyncio.iscoroutine(call := globals()[name]()):
            asyncio.run(call)
        print("done")
    except RunHeld:
        print("held")
        for question in log.sync.list_questions() if "answer" in given else ():
            getattr(log.sync, given["answer"])(question.run_id, question.effect_key, by="Ada")
    except Exception as error:
        print(type(error).__name__)
