"""Programs under the defaults of 0.7.0: ``two_ways.py STORE TASK [NAME=FAULT ...]``.

It prints each request, and how the call has ended.
"""

import os
import sys
import warnings
from contextlib import suppress

from effectlog import EffectLog, RunHeld, durable_task, effect, operation_id

store, name, *words = sys.argv[1:]
given = dict(word.split("=") for word in words)


def request(to: str) -> None:
    print(to, operation_id(), flush=True)
    own_code(to)


def own_code(place: str) -> None:
    if given.get(place) == "kill":
        os.kill(os.getpid(), 9)
    if place in given:
        raise {"lost": TimeoutError, "down": ConnectionRefusedError, "bug": LookupError}[given[place]]


send = effect(key="{to}", name="send", not_applied=ConnectionRefusedError)(request)
alert = effect(key="{to}", name="alert", after_doubt=True)(request)
task = durable_task(key="order", retry="caller")


@task
def fail_over() -> None:
    try:
        send("a")
    except OSError:
        send("b")
    own_code("save")
    send("ship")


@task
def refund() -> None:
    send("charge")
    try:
        send("ship")
    except OSError:
        send("refund")
        raise


@task
def best_effort() -> None:
    with suppress(Exception):
        send("track")
    send("charge")
    send("ship")


@task
def alerts() -> None:
    try:
        send("a")
    except OSError:
        alert("page")
        raise


@task
def loop() -> None:
    errors = []
    for item in "abc":
        try:
            send(item)
        except OSError as error:
            errors.append(error)
    if errors:
        raise ExceptionGroup("unsent", errors)


@task
def guarded() -> None:
    if "paid" not in given:
        send("charge")
        send("mail")


warnings.simplefilter("ignore")
with EffectLog(store) as log:
    try:
        globals()[name]()
        print("done")
    except RunHeld:
        print("held")
        for question in log.sync.list_questions() if "answer" in given else ():
            getattr(log.sync, given["answer"])(question.run_id, question.effect_key, by="Ada")
    except Exception:
        print("failed")
