"""Payouts to a bank that files in the current folder control."""

import os
import threading
from pathlib import Path

from effectlog import Destination, durable_task, effect

BANK = Destination("bank", account="live", pause_after=2)


@effect(key="pay:{number}", destination=BANK, in_doubt="hold")
def pay(number: int) -> None:
    """While the bank is down, the first two payouts time out, and any other hangs."""
    down = Path("down").exists()
    with Path("requests").open("a") as requests:
        requests.write(f"{number} {os.getpid()}\n")
    if down and number < 2:
        raise TimeoutError
    if down:
        Path("down").unlink()
        threading.Event().wait()


@durable_task(name="outage/payout")
def payout(number: int) -> None:
    pay(number)
