"""Tasks that a worker A which stops itself shares with its peer B."""

from __future__ import annotations

import asyncio
import os
import threading

from effectlog import Destination, Rate, Retry, current_attempt, durable_task, effect

may_return = threading.Event()


def say(line: str) -> None:
    """One write: ``print`` makes several, and another thread's line or a stop may come between them."""
    os.write(1, f"{line}\n".encode())


def by() -> str:
    return current_attempt().worker


@durable_task(retry=Retry(delay=0.0))
async def waits_at_a() -> str:
    """Never ends at A."""
    if by() == "A":
        say("inside")
        await asyncio.sleep(3600)
    return by()


@effect(key="charge", in_doubt="hold")
def charge() -> str:
    say("charged")
    may_return.wait()
    return by()


@durable_task
def charges() -> str:
    return charge()


@effect(key="post", destination=Destination("paused shop", rate=Rate(1000, per=1)))
async def post() -> str:
    return by()


@durable_task
async def posts() -> str:
    return await post()


@durable_task
async def ends_at_once() -> str:
    return by()


@durable_task(concurrency=1)
async def one_at_a_time() -> str:
    return by()
