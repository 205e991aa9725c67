"""What a printed program imports: code that a user would write beside the tasks."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from system.programs.lent_values import arguments_of
from system.programs.world import Declined, OwnError, World

from effectlog import Applied, Destination, NotApplied, current_attempt, operation_id

__all__ = [
    "BANK",
    "Declined",
    "OwnError",
    "arguments_of",
    "each_card",
    "each_card_async",
    "gathered",
    "in_task_group",
    "in_threads",
    "look_up",
    "race",
    "try_twice",
    "try_twice_async",
]

SETTLE = 0.01
"""Seconds. The destination shows a request at once."""
BANK = Destination("bank", on_repeat="ignores", settle=SETTLE)


def truth_about(world: World, operation: str, *, new_operation: bool = False) -> Applied | NotApplied:
    found = world.search(operation)
    return Applied(found) if found else NotApplied(new_operation=new_operation)


def look_up(world: World):
    return lambda name=None, card=None, password=None: truth_about(world, operation_id())


def try_twice(send):
    with suppress(ConnectionRefusedError):
        return send()
    return send()


async def try_twice_async(send):
    with suppress(ConnectionRefusedError):
        return await send()
    return await send()


def each_card(cards, pay, catches):
    for card in cards[:-1]:
        with suppress(catches):
            return pay(card)
    return pay(cards[-1])


async def each_card_async(cards, pay, catches):
    for card in cards[:-1]:
        with suppress(catches):
            return await pay(card)
    return await pay(cards[-1])


async def gathered(left, right):
    first, second = await asyncio.gather(left(), right())
    return first + second


async def in_task_group(left, right):
    async with asyncio.TaskGroup() as group:
        first, second = group.create_task(left()), group.create_task(right())
    return first.result() + second.result()


def in_threads(left, right):
    with ThreadPoolExecutor() as pool:
        first, second = (pool.submit(current_attempt().bind(branch)) for branch in (left, right))
    return first.result() + second.result()


async def race(left, right, *, cancels: bool) -> str:
    """Return which call ends first, or raise its error."""
    runners = {"left": asyncio.ensure_future(left), "right": asyncio.ensure_future(right)}
    try:
        await asyncio.wait(runners.values(), return_when=asyncio.FIRST_COMPLETED)
        winner = "left" if runners["left"].done() else "right"
        runners[winner].result()
        return winner
    finally:
        if cancels:
            for runner in runners.values():
                runner.cancel()
