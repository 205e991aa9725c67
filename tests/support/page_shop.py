"""What the page has to show: orders that went well, one in doubt, and dead letters of two causes."""

from __future__ import annotations

import asyncio

import pytest

from effectlog import (
    Destination,
    EffectLog,
    EffectLogError,
    Retry,
    Run,
    SlowDown,
    current_log,
    durable_task,
    effect,
)


class GatewayError(Exception):
    pass


@effect(key="charge:{order}", in_doubt="hold")
async def charge(order: str) -> str:
    raise TimeoutError(f"no answer about {order}")


@effect(key="pay:{iban}", in_doubt="hold", approval="Pay {cents} cents to {iban}, for {purpose}?")
async def pay(iban: str, cents: int, purpose: str) -> str:
    return f"paid {cents}"


@durable_task(name="page.pay_out")
async def pay_out(iban: str, cents: int, purpose: str = "rent") -> str:
    return await pay(iban, cents, purpose)


@effect(key="mail:{order}", destination=Destination("mailer"), in_doubt="hold", not_applied=(SlowDown,))
async def mail(order: str) -> None:
    raise SlowDown(retry_after=600)


@durable_task(name="page.thank")
async def thank(order: str) -> None:
    await mail(order)


@durable_task(name="page.fulfil")
async def fulfil(order: str) -> str:
    return await charge(order)


@effect(key="greet:{number}")
async def send_greeting(number: int) -> None: ...


@durable_task(name="page.fulfil_many")
async def fulfil_many(count: int) -> None:
    in_doubt = asyncio.ensure_future(charge("first"))
    await asyncio.wait([in_doubt])
    for number in range(count):
        await send_greeting(number)
    await in_doubt


@durable_task(name="page.ship", retry=Retry(max_attempts=1))
async def ship(order: str, why: str) -> None:
    raise GatewayError(f"order {order}: {why}")


@durable_task(name="page.greet")
async def greet(name: str) -> str:
    return f"Hello {name}"


@durable_task(name="page.greet_all")
async def greet_all(names: list[str]) -> None:
    for name in names:
        await current_log().enqueue(greet.with_options(idempotency_key=name), name)


async def finish(log: EffectLog, *runs: object) -> None:
    """Let a worker execute them until each has ended or is held."""
    async with log.worker(name="packer"):
        for run in runs:
            with pytest.raises(EffectLogError):
                await run.result(timeout=30)  # type: ignore[attr-defined]


async def first_id(run: Run[object]) -> str:
    """Return what the address of a decision has for the run's first effect."""
    return (await run.record()).effects[0].operation_id
