"""A travel agency before and after it took up ``once`` and ``undo``: each build runs the code of its time.

As a program this is a desk. Each line that it reads names a method of ``Desk``, and it answers with a line.
Each request of an effect is a line of the file ``ledger``.
"""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from effectlog import EffectLog, Retry, Task, current_log, durable_task, effect, signal
from effectlog.cli.main import command_line

TODAY = hasattr(Task, "once")
ONE_TRY = Retry(max_attempts=1)


def request(what: str) -> str:
    with Path("ledger").open("a") as ledger:
        ledger.write(f"{what}\n")
    return what.upper()


def since_today(**options: Any) -> dict[str, Any]:
    return options if TODAY else {}


@signal(key="go")
async def go() -> str: ...


# --- undo --------------------------------------------------------------------------------------------


@effect(key="cancel:{code}")
async def cancel_booking(code: str, who: str, what: str) -> None:
    request(f"{who}: cancel {what} by {code}")


@effect(key="book:{what}", **since_today(undo=cancel_booking))
async def book(who: str, what: str) -> str:
    request(f"{who}: book {what}")
    return what.upper()


@effect(key="give back", approval="Give the deposit of {who} back?")
async def give_back(who: str) -> None:
    request(f"{who}: give back")


@effect(key="deposit", **since_today(undo=give_back))
async def take_deposit(who: str) -> None:
    request(f"{who}: deposit")


@durable_task(name="trip", retry=ONE_TRY, **since_today(on_failure="undo"))
async def trip(who: str) -> None:
    with Path("begun").open("a") as begun:  # A replay sends nothing, so the ledger would not show it.
        begun.write(f"{who}\n")
    await book(who, "flight")
    await go()
    await book(who, "hotel")
    raise LookupError("no car")


@durable_task(name="stay", retry=ONE_TRY)
async def stay(who: str) -> None:
    await take_deposit(who)
    raise LookupError("no room")


# --- once --------------------------------------------------------------------------------------------


@effect(key="{what}")
async def send(order: str, what: str) -> str:
    return request(f"{order}: {what}")


@durable_task(name="refund", retry=ONE_TRY)
async def refund(order: str) -> str:
    await send(order, "label")
    await go()
    return await send(order, "refund")


async def refund_once(order: str) -> str:
    if TODAY:
        return await refund.once(order, order)
    return await (await current_log().enqueue(refund.with_options(idempotency_key=order), order)).result()


@durable_task(name="talk", retry=ONE_TRY)
async def talk(who: str, orders: list[str]) -> list[str]:
    await send(who, "hello")
    if TODAY:
        refunds = await asyncio.gather(*map(refund_once, orders))
    else:
        refunds = [await refund_once(order) for order in orders]
    await send(who, "goodbye")
    return refunds


@durable_task(name="chat", retry=ONE_TRY)
async def chat(who: str, order: str) -> list[str]:
    """Another caller, so that it can have a worker of its own."""
    return await talk(who, [order])


TASKS = {"trip": trip, "stay": stay, "refund": refund, "talk": talk, "chat": chat}


class Desk:
    def __init__(self, store: str, log: EffectLog, working: ExitStack) -> None:
        self._store, self._log, self._working = store, log.sync, working
        self._workers: list[ExitStack] = []

    def enqueue(self, task: str, key: str, *arguments: Any) -> str:
        return self._log.enqueue(TASKS[task].with_options(idempotency_key=key), key, *arguments).id

    def work(self, *tasks: str) -> None:
        self._workers.append(self._working.enter_context(ExitStack()))
        self._workers[-1].enter_context(self._log.worker(tasks=[TASKS[task] for task in tasks] or None))

    def rest(self) -> None:
        """End the worker that began last."""
        self._workers.pop().close()

    def command(self, *words: str) -> tuple[int, str]:
        done = CliRunner().invoke(command_line, [*words, "--store", self._store], catch_exceptions=False)
        return done.exit_code, done.output


def main(store: str) -> None:
    with EffectLog(store) as log, ExitStack() as working:
        desk = Desk(store, log, working)
        for line in sys.stdin:
            what, *arguments = json.loads(line)
            print(json.dumps(getattr(desk, what)(*arguments)), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
