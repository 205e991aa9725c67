"""Seeded programs whose effects mostly lack a key: ``keyless_runs.py FIRST_SEED COUNT``.

It runs on 0.7.0 too, and prints each seed's requests by effect as JSON.
"""

import asyncio
import json
import logging
import random
import sys
import warnings
from collections import Counter
from contextlib import suppress

from effectlog import Destination, EffectLog, Retry, RunFailed, RunHeld, durable_task, effect, operation_id


class Status(Exception):
    def __init__(self, status_code: int) -> None:
        self.status_code = status_code


FAULTS = [
    *(TimeoutError, ConnectionResetError, ConnectionRefusedError, ConnectionError, KeyError),
    *(lambda status=status: Status(status) for status in (400, 429, 503)),
]
DECLARATIONS = [
    *[{}] * 5,
    {"not_applied": ConnectionRefusedError},
    {"final": KeyError},
    {"in_doubt": "resend"},
    {"in_doubt": "hold"},
    {"own_key": True},
    {"retry": Retry(delay=0)},
    {"retry": Retry(delay=0), "not_applied": ConnectionRefusedError},
    {"destination": Destination("bank", key_field="Key", settle=0)},
]
RETRIES = [
    None,
    "caller",
    Retry(delay=0),
    Retry(max_attempts=5, delay=0),
    Retry.patient(max_attempts=6, delay=0),
]


def declared(chance: random.Random, name: str, possible: list, requests: Counter):
    faults, reads_key = chance.choices(possible, k=chance.choice([0, 1, 1, 2, 5])), chance.random() < 0.15

    async def request(limit: asyncio.Timeout) -> None:
        requests[name] += 1
        if reads_key:
            operation_id()
        fault = faults.pop(0) if faults else None
        if fault == "cancelled":
            limit.reschedule(0)
            await asyncio.sleep(60)
        elif fault:
            raise fault()

    async def send() -> None:
        async with asyncio.timeout(None) as limit:
            await as_effect(limit)

    as_effect = effect(key=name, name=name, ignore="limit", **chance.choice(DECLARATIONS))(request)
    return send


async def in_turn(sends) -> None:
    for send in sends:
        await send()


async def best_effort(sends) -> None:
    with suppress(Exception):
        await sends[0]()
    await in_turn(sends[1:])


async def in_a_loop(sends) -> None:
    for _ in range(2):
        with suppress(Exception):
            return await in_turn(sends)
    return await in_turn(sends)


async def execute(log: EffectLog, seed: int) -> Counter:
    chance, requests = random.Random(seed), Counter()
    retry = chance.choice(RETRIES)
    possible = FAULTS + ["cancelled"] * (retry is not RETRIES[-1])  # A patient run would wait for minutes.
    sends = [
        declared(chance, f"{seed}.{number}", possible, requests) for number in range(chance.randint(1, 3))
    ]
    shape = chance.choice([in_turn, in_turn, best_effort, in_a_loop])

    @durable_task(name=str(seed), key="order", retry=retry)
    async def task() -> None:
        await shape(sends)

    if chance.random() < 0.5:
        async with log.worker(tasks=[task]):
            with suppress(RunFailed, RunHeld):
                await (await log.enqueue(task)).result()
    else:
        for _ in range(3):
            with suppress(RunFailed, RunHeld):
                await task()
    return requests


async def main(first: int, count: int) -> None:
    slots = asyncio.Semaphore(25)  # The default retries pause for three seconds.

    async def in_slot(seed: int) -> Counter:
        async with slots:
            return await execute(log, seed)

    async with EffectLog("runs.db") as log:
        counts = await asyncio.gather(*map(in_slot, range(first, first + count)))
    print(json.dumps({name: sent for requests in counts for name, sent in requests.items()}))


warnings.simplefilter("ignore")
logging.disable()
asyncio.run(main(*map(int, sys.argv[1:])))
