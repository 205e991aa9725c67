"""What a bank's outage costs, with and without ``pause_after=``.

    python -m benchmarks.outage [--store both]

One worker with 20 slots has 300 payouts queued when the bank, a local server, goes down for 30 seconds.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import socket
import sys
import tempfile
import time
from collections import Counter
from contextlib import closing
from pathlib import Path

from benchmarks.failure_window.server import server
from benchmarks.throughput.place import Place
from effectlog import Applied, Destination, EffectLog, NotApplied, durable_task, effect

RUNS, SLOTS = 300, 20
CASES = {
    "timeouts, hold": (True, "hold"),
    "refused connections": (False, "hold"),
    "timeouts, look-up": (True, "look-up"),
    "timeouts, resend": (True, "resend"),
}
"""Whether the bank accepts connections while it is down, and the doubt policy."""


class Bank:
    """Pays, and says whether it has paid. While it is down, it answers nothing."""

    def __init__(self) -> None:
        self.socket = socket.socket()
        self.socket.bind(("127.0.0.1", 0))
        self.up = False
        self.unanswered = 0
        self.paid: Counter[str] = Counter()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one connection."""
        with closing(writer):
            verb, _, payout = (await reader.readline()).decode().partition(" ")
            if self.up:
                self.paid[payout] += verb == "pay"
                writer.write(b"%d\n" % self.paid[payout])
            await reader.read()

    async def call(self, verb: str, payout: int) -> int:
        """Send one request. The timeouts differ, as if the requests had begun one after another."""
        self.unanswered += 1
        async with asyncio.timeout(1 + payout % SLOTS / 50):
            reader, writer = await asyncio.open_connection(*self.socket.getsockname())
            with closing(writer):
                writer.write(f"{verb} {payout}\n".encode())
                answer = int(await reader.readline())
        self.unanswered -= 1
        return answer


async def measure(place: Place, case: str, pause_after: int | None, outage: float) -> None:
    """Print the line of one outage."""
    (hangs, policy), bank = CASES[case], Bank()
    name = f"{place.name:<11}{case:<20}{pause_after!s:>12}"

    async def find(number: int) -> Applied | NotApplied:
        return Applied(1) if await bank.call("find", number) else NotApplied()

    @effect(
        key="pay:{number}",
        destination=Destination("bank", on_repeat="ignores", settle=2, pause_after=pause_after),
        in_doubt=find if policy == "look-up" else policy,
        not_applied=ConnectionRefusedError,
    )
    async def pay(number: int) -> int:
        return await bank.call("pay", number)

    @durable_task(name=name)
    async def payout(number: int) -> int:
        return await pay(number)

    listener = await asyncio.start_server(bank.serve, sock=bank.socket, start_serving=hangs)
    async with listener, EffectLog(await place.url()) as log:
        await log.enqueue_many(payout, [(number,) for number in range(RUNS)])
        async with log.worker(tasks=[payout], concurrency=SLOTS):
            await asyncio.sleep(outage)
            bank.up, back = True, time.monotonic()
            await listener.start_serving()
            while True:
                states = Counter(run.state.value for run in await log.list_runs(limit=RUNS))
                if states.keys() <= {"succeeded", "failed", "held"}:
                    break
                await asyncio.sleep(0.25)
            took = time.monotonic() - back
    twice = sum(times > 1 for times in bank.paid.values())
    print(f"{name}{bank.unanswered:12}{states['held']:6}{states['failed']:6}{twice:12}{took:10.1f} s")


def main(arguments: list[str] | None = None) -> int:
    """Measure each kind of outage on new stores."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.outage", description=main.__doc__)
    parser.add_argument("--store", choices=("sqlite", "both"), default="sqlite")
    parser.add_argument("--outage", type=float, default=30.0, metavar="SECONDS")
    options = parser.parse_args(arguments)
    both = options.store == "both"
    logging.disable()
    print(f"{'pause_after':>43}  unanswered  held  dead  paid twice  done after")
    with tempfile.TemporaryDirectory() as folder, server("postgres" if both else "sqlite") as url:
        for address in (None, url) if both else (None,):
            for case in CASES:
                for pause_after in (None, 5):
                    asyncio.run(measure(Place(Path(folder), address), case, pause_after, options.outage))
    return 0


if __name__ == "__main__":
    sys.exit(main())
