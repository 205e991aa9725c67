"""A payment that a person approves, and a process that works on it until it is killed."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, cast

from effectlog import EffectLog, durable_task, effect, operation_id
from effectlog.store.from_url import resolve_store
from effectlog.testing.crash_points import Boundary, kill_this_process, stopping
from effectlog.testing.destinations import send

if TYPE_CHECKING:
    from effectlog.store.protocol import Store


@effect(key="payout:{invoice}", approval="Pay {cents} cents for {invoice}?")
def pay(url: str, invoice: str, cents: int) -> str:
    answer = send(url, {"invoice": invoice, "cents": cents}, key=operation_id(), timeout=30)
    return str(answer["id"])


@durable_task(name="settle invoice")
async def settle(url: str, invoice: str, cents: int) -> str:
    return await asyncio.to_thread(pay, url, invoice, cents)


def run_until_killed(store: str, point: Boundary) -> None:
    """Work until this point is reached, where the process gets a SIGKILL."""

    async def main() -> None:
        stopped = cast("Store", stopping(resolve_store(store), point, kill_this_process))
        async with EffectLog(stopped, check_store=False) as log, log.worker(tasks=[settle]):
            await asyncio.sleep(60)

    asyncio.run(main())
