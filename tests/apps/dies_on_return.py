"""Runs tasks that die on the line after an effect, each in a process of its own, and then starts them again.

Arguments: the store, a file that counts requests, and the number of rounds. Prints one JSON line per run.
"""

import asyncio
import contextlib
import faulthandler
import itertools
import json
import multiprocessing
import os
import secrets
import sys
import traceback
from pathlib import Path

import effectlog.store.sqlite.store
from effectlog import EffectLog, current_attempt, durable_task, effect, fact

STORE, SENT, ROUNDS = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])
DEATHS = {
    "os._exit": lambda: os._exit(1),
    "SIGKILL": lambda: os.kill(os.getpid(), 9),
    "segmentation fault": faulthandler._sigsegv,  # It leaves no core file, and opens no dialog.
}


class DeclinedError(Exception):
    pass


def send(order: str) -> str:
    with SENT.open("a") as sent:
        sent.write(f"{order}\n")
    return secrets.token_hex()


def die(death: str) -> None:
    if current_attempt().number == 1:
        DEATHS[death]()


@effect(key="mail", in_doubt="hold")
def mail(order: str) -> str:
    return send(order)


@effect(key="mail", in_doubt="hold")
async def amail(order: str) -> str:
    return send(order)


@effect(key="decline", in_doubt="hold", final=DeclinedError)
def decline(order: str) -> None:
    raise DeclinedError(send(order))


@durable_task
def in_def(order: str, death: str) -> None:
    mail(order)
    die(death)


@durable_task
async def in_async_def(order: str, death: str) -> None:
    await amail(order)
    die(death)


@durable_task
async def in_gather(order: str, death: str) -> None:
    async def branch() -> None:
        await amail(order)
        die(death)

    await asyncio.gather(branch(), asyncio.sleep(0))


@durable_task
async def in_thread(order: str, death: str) -> None:
    await asyncio.to_thread(in_def, order, death)


@durable_task
def after_final_error(order: str, death: str) -> None:
    with contextlib.suppress(DeclinedError):
        decline(order)
    die(death)


@durable_task
def after_fact(order: str, death: str) -> None:
    fact("code", lambda: send(order))
    die(death)


def execute(task, order: str, death: str) -> None:
    try:
        with EffectLog(STORE, check_store=False) as log:
            log.sync.run(task.with_options(idempotency_key=order), order, death)
    except BaseException:
        traceback.print_exc()
        os._exit(2)
    os._exit(0)


def in_child(*arguments) -> int:
    context = multiprocessing.get_context("fork" if hasattr(os, "fork") else "spawn")
    child = context.Process(target=execute, args=arguments)
    child.start()
    child.join()
    return child.exitcode


if __name__ == "__main__":
    if "://" in STORE:
        import effectlog.store.postgres.store  # noqa: F401 - as above
    tasks = (in_def, in_async_def, in_gather, in_thread, after_final_error, after_fact)
    for number, task, death in itertools.product(range(ROUNDS), tasks, DEATHS):
        order = f"{task.__name__}, {death}, {number}"
        ends = [in_child(task, order, death) for _ in range(2)]
        requests = SENT.read_text().splitlines().count(order)
        print(json.dumps({"order": order, "ends": ends, "requests": requests}), flush=True)
