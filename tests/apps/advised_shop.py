"""A shop whose code a test changes as a message advises, and the bank that counts its requests.

As a script, it places one order and dies at the bank: ``python advised_shop.py STORE SHOP_AS_JSON``.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from effectlog import (
    Applied,
    Destination,
    EffectLog,
    NotApplied,
    Retry,
    RunFailed,
    durable_task,
    effect,
    operation_id,
)

SECRET = "zq"
"""Is part of every key."""
UNDOS = {"reserve": "release", "charge": "refund"}


class RefusedError(Exception):
    pass


class DownError(Exception):
    pass


class Bank(ThreadingHTTPServer):
    """``trouble`` lists what becomes of the next requests of each kind. The last stays until ``mend``."""

    def __init__(self, trouble: dict[str, list[str]], *, deduplicates: bool) -> None:
        super().__init__(("127.0.0.1", 0), Door)
        self.trouble = {what: [*ways] for what, ways in trouble.items()}
        self.deduplicates = deduplicates
        self.requests, self.applied, self.ids = Counter(), Counter(), set()

    def mend(self) -> None:
        """End the outages. A refused address stays refused."""
        self.trouble = {what: ways for what, ways in self.trouble.items() if ways[-1] == "refused"}

    def take(self, what: str, operation: str, card: str) -> str:
        ways = self.trouble.get(what, ["ok"])
        way = ways.pop(0) if ways[1:] else ways[0]
        way = "refused" if way == "ok" and card == "expired" else way
        self.requests[what] += 1
        if way in ("ok", "lost") and not (self.deduplicates and operation in self.ids):
            self.applied[what] += 1
            self.ids.add(operation)
        return way


class Door(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        if (way := self.server.take(*self.path.split("/")[1:])) not in ("lost", "dropped"):
            self.answer({"ok": 200, "refused": 402, "down": 503}[way])

    def do_GET(self) -> None:
        self.answer(200 if self.path[1:] in self.server.ids else 404)

    def answer(self, status: int) -> None:
        self.send_response(status)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def open_bank(trouble: dict[str, list[str]], *, deduplicates: bool):
    with Bank(trouble, deduplicates=deduplicates) as bank:
        threading.Thread(target=bank.serve_forever, args=(0.01,)).start()
        try:
            yield bank
        finally:
            bank.shutdown()


@dataclass
class Shop:
    """The shop's code. ``steps`` are its effects in order, and a single one makes its task a sender."""

    name: str = ""
    port: int = 0
    steps: str = "charge receipt"
    is_async: bool = False
    policy: str = "hold"
    """Also "contract", a resend to a bank that detects it, or "look-up"."""
    retry: str = "quick"
    """Also "default", "caller", "patient", or "ignore" for a task that ignores the card."""
    suffix: str = ""
    """Renames the task alone."""
    aliases: tuple[str, ...] = ()
    inner: str = ""
    """This step is a task of its own."""
    falls_back: bool = False
    """Whether the order is paid through another provider if its inner task fails."""
    approval: str = ""
    on_failure: str = ""
    """Either "undo", "refund" by ``on_dead=``, or "own refund" in the task's handler."""
    receipts: tuple[str, ...] = ()
    """Further addresses that get the receipt, from an effect with ``ignore=``."""
    key_has_address: bool = False
    translates: bool = False
    """Whether the task raises an error of its own from a refusal."""
    has_bug: bool = False
    skips_receipt: bool = False
    dies: bool = False

    def request(self, method: str, path: str) -> int:
        connection = HTTPConnection("127.0.0.1", self.port, timeout=20)
        try:
            connection.request(method, path)
            return connection.getresponse().status
        except ConnectionError:
            if self.dies:
                os._exit(9)
            raise TimeoutError("no answer") from None
        finally:
            connection.close()

    def send(self, what: str, card: str) -> str:
        operation = operation_id()
        if (status := self.request("POST", f"/{what}/{operation}/{card}")) != 200:
            raise {402: RefusedError, 503: DownError}[status](f"{status} for the {what}")
        return f"{what}-1"

    def effect(self, what: str, **options):
        def look_up(order: str, cents: int, card: str):
            found = self.request("GET", f"/{operation_id()}") == 200
            return Applied(f"{what}-1") if found else NotApplied()

        def function(order: str, cents: int, card: str) -> str:
            return self.send(what, card if what == "charge" else "")

        async def coroutine(order: str, cents: int, card: str) -> str:
            return function(order, cents, card)

        options |= {
            "hold": {"in_doubt": "hold"},
            "resend": {"in_doubt": "resend"},
            "contract": {"in_doubt": "resend", "destination": Destination("bank", retention=86400, settle=0)},
            "look-up": {
                "in_doubt": look_up,
                "destination": Destination("bank", on_repeat="ignores", settle=0),
            },
        }[self.policy]
        if what == self.approval:
            options["approval"] = "Send it for {order}?"
        if what in UNDOS and self.on_failure == "undo":
            options["undo"] = self.refund(UNDOS[what])
        if what == "receipt" and self.receipts:
            options["ignore"] = ["card"]
        address = ":{order}" * (what == "receipt" and self.key_has_address)
        named = {"key": f"{what}:{SECRET}{address}", "name": f"{self.name}.{what}"}
        declare = effect(**named, final=RefusedError, not_applied=DownError, **options)
        return declare(coroutine if self.is_async else function)

    def refund(self, what: str = "refund"):
        named = {"key": f"{what}:{SECRET}", "name": f"{self.name}.{what}"}

        @effect(**named, in_doubt="hold", final=RefusedError, not_applied=DownError)
        def refund(charge: str) -> str:
            return self.send(what, "")

        return refund

    def declare(self):
        """Return the order's task, and all tasks that a worker needs."""
        quick = Retry(delay=0.01)
        options = {"name": self.name + self.suffix, "aliases": self.aliases, "key": f"{SECRET}:{{order}}"}
        retries = {"quick": {"retry": quick}, "caller": {"retry": "caller"}, "ignore": {"ignore": ["card"]}}
        retries["patient"] = {"retry": Retry.patient(delay=0.001)}
        options |= retries.get(self.retry, {})
        steps, others = {what: self.effect(what) for what in self.steps.split()}, []
        if self.inner:
            declare = durable_task(key=f"{SECRET}:{{order}}", name=f"{self.name}.inner", retry=quick)
            steps[self.inner] = declare(steps[self.inner])
            others.append(steps[self.inner])
        if self.on_failure == "undo":
            options["on_failure"] = "undo"
        elif self.on_failure == "refund":
            refund = self.refund()

            @durable_task(name=f"{self.name}.on_dead")
            def on_dead(run_id: str, error: str) -> None:
                refund("charge-1")

            options["on_dead"] = on_dead
            others.append(on_dead)
        fallback = self.effect("transfer") if self.falls_back else None
        own_refund = self.refund() if self.on_failure == "own refund" else None

        @contextmanager
        def around(what: str):
            if what == "receipt" and self.has_bug:
                raise KeyError("email")
            try:
                with suppress(*[RefusedError] * (what == "receipt" and self.skips_receipt)):
                    yield
            except (RefusedError, DownError, RunFailed) as error:
                if own_refund is not None:
                    own_refund("charge-1")
                if self.translates:
                    raise ValueError("not paid") from error
                raise

        def order(order: str, cents: int, card: str) -> str:
            for what, step in steps.items():
                try:
                    with around(what):
                        step(order, cents, card)
                except RunFailed:
                    if fallback is None:
                        raise
                    fallback(order, cents, card)
            for address in self.receipts:
                steps["receipt"](address, cents, card)
            return "paid"

        async def order_async(order: str, cents: int, card: str) -> str:
            for what, step in steps.items():
                with around(what):
                    await step(order, cents, card)
            return "paid"

        body = steps["charge"] if self.steps == "charge" else order_async if self.is_async else order
        task = durable_task(**options)(body)
        return task, [task, *others]


def place(task, order: str, cents: int, card: str) -> None:
    if asyncio.iscoroutine(called := task(order, cents, card)):
        asyncio.run(called)


if __name__ == "__main__":
    with EffectLog(sys.argv[1]):
        place(Shop(**json.loads(sys.argv[2])).declare()[0], "A-1", 1999, "visa")
