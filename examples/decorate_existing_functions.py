"""Make three existing functions durable, with one decorator each. Their bodies stay as they are.

The first process dies inside the charge, after the bank has taken the money. This bank has no idempotency
keys, so the next call holds the run until a person has checked. The card is charged once.

Something must repeat the call, such as cron or Celery. If nothing does, declare ``retry="patient"``, enqueue
the task, and run a worker.
"""

import os
import subprocess
import sys
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

from effectlog import Applied, EffectLog, RunHeld, durable_task, effect
from effectlog.clients.failures import NOT_SENT


@effect(key="charge", in_doubt="hold", not_applied=NOT_SENT)  # New.
def charge_card(order: str, cents: int) -> str:
    request(f"charge {cents} cents as ch_{order}")
    return f"ch_{order}"


@effect(key="receipt", in_doubt="resend", not_applied=NOT_SENT)  # New.
def send_receipt(charge_id: str) -> None:
    request(f"mail a receipt for {charge_id}")


@durable_task(key="order:{order}", retry="caller")  # New.
def fulfil(order: str, cents: int) -> str:
    charge_id = charge_card(order, cents)
    send_receipt(charge_id)
    return charge_id


# The rest is the demonstration. A text file stands for the bank and the mail server.

REQUESTS = Path("requests.txt")


def request(line: str) -> None:
    with REQUESTS.open("a", encoding="utf-8") as file:
        print(line, file=file)
    if "crash" in sys.argv:
        os._exit(9)  # Like a kill, this runs no clean-up.


def recover() -> None:
    with EffectLog("shop.db") as log:
        try:
            fulfil("A-42", 1999)
        except RunHeld as held:
            print("second call: held, because the card may have been charged")
            # A person finds the charge at the bank, and records it. `effectlog resolve` does the same.
            log.sync.resolve(held.run_id, "charge", Applied("ch_A-42"), by="ann")
        print("third call:", fulfil("A-42", 1999))
        print("fourth call:", fulfil("A-42", 1999))
    print("requests:", REQUESTS.read_text(encoding="utf-8").splitlines())


if __name__ == "__main__":
    if "crash" in sys.argv:
        with EffectLog("shop.db"):
            fulfil("A-42", 1999)
    else:
        with TemporaryDirectory() as folder, chdir(folder):
            crashed = subprocess.run([sys.executable, __file__, "crash"], check=False)
            print("first call: died with status", crashed.returncode)
            recover()
