"""A worker whose runs report to their test and wait for its answer."""

import asyncio
import contextlib
from typing import Any

from effectlog import Destination, EffectLog, Rate, current_attempt, durable_task, effect

RATE = Rate(10, per=1)
MAIL = Destination("ordered mail", on_repeat="ignores", rate=RATE)


def declare(port: int) -> dict[str, Any]:
    """Return the tasks by name."""

    async def report(kind: str, who: str) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(writer):
            writer.write(f"{kind} {current_attempt().worker} {who}\n".encode())
            await reader.read()

    @effect(key="mail", name="ordered mail", destination=MAIL, in_doubt="hold")
    async def mail(who: str) -> None:
        await report("request", who)

    def task(name: str, **options: Any) -> Any:
        async def body(who: str, gated: bool, mails: bool) -> None:
            if gated:
                await report("start", who)
            if mails:
                await mail(who)

        return durable_task(name=name, **options)(body)

    return {
        "bulk": task("bulk"),
        "urgent": task("urgent", priority=10, queue="urgent"),
        "fair": task("fair", fair_key="{who}"),
        "keyed": task("keyed", concurrency_key="{who}", concurrency_per_key=5),
        "both": task("both", fair_key="{who}", concurrency_key="{who}", concurrency_per_key=5),
    }


async def work(store: str, port: int, name: str, slots: int) -> None:
    tasks = list(declare(port).values())
    async with EffectLog(store, lease=600) as log, log.worker(name=name, tasks=tasks, concurrency=slots):
        await asyncio.Event().wait()


def main(*settings: Any) -> None:
    asyncio.run(work(*settings))
