"""An effect that is attached to a library's class gets its object as a method does, also inside a run."""

from __future__ import annotations

from typing import Any

import pytest

from effectlog import Applied, EffectLog, Retry, durable_task, effect
from effectlog._core.keys import shown

sent: list[Any] = []


class Library:
    name = "bank"

    def pay(self, order: str, cents: int = 5) -> str:
        return pay(self, order, cents)

    def odd(this, order: str, cents: int = 5) -> str:
        return pay(this, order, cents)

    @classmethod
    def make(cls, order: str, cents: int = 5) -> str:
        return pay(cls, order, cents)


def pay(self: Any, order: str, cents: int = 5) -> str:
    sent.append(order)
    return f"{self.name} {order} {cents}"


async def pay_later(self: Any, order: str, cents: int = 5) -> str:
    return pay(self, order, cents)


async def journal_of(log: EffectLog, call: Any) -> tuple[Any, Any]:
    """Make the call in two attempts. Return the result and the effect's row."""
    sent.clear()
    results = []

    @durable_task(retry=Retry(delay=0.0))
    async def order() -> None:
        result = call()
        results.append(await result if hasattr(result, "__await__") else result)
        if len(results) == 1:
            raise RuntimeError("once more")

    run = await log.enqueue(order)
    async with log.worker():
        await run.result(10)
    assert results[0] == results[1]
    assert len(sent) == 1
    (row,) = (await log.run_service.stored(run.id)).effects
    return results[0], row


@pytest.mark.parametrize(
    "function", [pay, pay_later, Library.pay, Library.odd, Library.make, classmethod(pay)]
)
@pytest.mark.parametrize("key", ["pay:{order}", lambda order, cents=0: f"pay:{order}"])
async def test_it_is_called_on_an_object(log: EffectLog, function: Any, key: Any) -> None:
    provider = type("Provider", (Library,), {"pay": effect(key=key)(function)})
    result, row = await journal_of(log, lambda: provider().pay("A", cents=7))
    assert (result, row.key, set(shown(row.fingerprints))) == ("bank A 7", "pay:A", {"order", "cents"})


@pytest.mark.parametrize("function", [pay, Library.pay])
async def test_it_is_called_through_the_class(log: EffectLog, function: Any) -> None:
    provider = type("Provider", (Library,), {"pay": effect(key="{self.name}:{order}")(function)})
    result, row = await journal_of(log, lambda: provider.pay(provider(), "A"))
    assert (result, row.key) == ("bank A 5", "bank:A")


@pytest.mark.parametrize(
    "find", [lambda self, order, cents: Applied(order), lambda order, cents: Applied(order)]
)
async def test_its_key_and_look_up_may_take_the_object(log: EffectLog, find: Any) -> None:
    def lost(self: Any, order: str, cents: int = 5) -> str:
        raise TimeoutError(pay(self, order, cents))

    lost.__qualname__ = "lost"
    declared = effect(key=lambda self, order: f"{self.name}:{order}", in_doubt=find, retry=Retry(delay=0.0))
    provider = type("Provider", (Library,), {"pay": declared(lost)})
    result, row = await journal_of(log, lambda: provider().pay("A"))
    assert (result, row.key) == ("A", "bank:A")


def greet(self: str) -> str:
    sent.append(self)
    return self


async def test_a_parameter_that_is_merely_named_self_keeps_its_fingerprint(log: EffectLog) -> None:
    declared = effect(key="greet")(greet)
    result, row = await journal_of(log, lambda: declared("ann"))
    assert (result, set(shown(row.fingerprints))) == ("ann", {"self"})
