"""Make functions that you already have durable, without touching them.

    python examples/decorate_existing_functions.py

A process is killed between the charge and the mail. The same call goes on: the charge is replayed.
(A kill *inside* the charge is what the other examples are about.)
"""

import os
import signal
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from effectlog import EffectLog, durable_task, effect

# --- what you had: plain functions, which know nothing of effectlog ---------------------------------------


def charge_card(order: str, cents: int) -> str:
    book(f"charged {order} {cents}")
    return f"ch_{order}"


def send_mail(order: str, charge_id: str) -> None:
    book(f"mailed {order} {charge_id}")


def fulfil(order: str, cents: int) -> str:
    charge_id = charge_card(order, cents)
    pack_parcel()
    send_mail(order, charge_id)
    return charge_id


def pack_parcel() -> None:
    if os.environ.get("DIES_HERE"):
        os.kill(os.getpid(), signal.SIGKILL)


def book(line: str) -> None:
    """The outside world of this example: a ledger on paper."""
    with Path(os.environ["LEDGER"]).open("a", encoding="utf-8") as ledger:
        ledger.write(f"{line}\n")


def read_ledger() -> list[str]:
    return Path(os.environ["LEDGER"]).read_text(encoding="utf-8").splitlines()


# --- what you add: one line each --------------------------------------------------------------------------

charge_card = effect(key="charge:{order}")(charge_card)
send_mail = effect(key="mail:{order}")(send_mail)
fulfil = durable_task(key="order:{order}")(fulfil)


def main(folder: str) -> None:
    store = f"{folder}/orders.db"
    os.environ["LEDGER"] = f"{folder}/ledger.txt"
    mortal = os.environ | {"EFFECTLOG_STORE": store, "DIES_HERE": "1"}
    first = subprocess.run([sys.executable, __file__, "A-42"], env=mortal, check=False)
    print(f"the first call was killed by signal {-first.returncode}, after the charge and before the mail")
    with EffectLog(store) as log:
        print(f"the second call returned {fulfil('A-42', 1999)!r}")
        print(f"the third call returned {fulfil('A-42', 1999)!r}")
        (record,) = log.sync.list_runs()
    print(f"attempts: {'; '.join(f'{attempt.number} {attempt.outcome}' for attempt in record.attempts)}")
    for found in record.effects:
        print(f"effect {found.key}: {found.requests} request, {found.state} in attempt {found.attempt}")
    print(f"the outside world saw: {read_ledger()}")


if __name__ == "__main__":
    if sys.argv[1:]:
        fulfil(sys.argv[1], 1999)  # The call as it was. Its store is the one in EFFECTLOG_STORE.
    else:
        with TemporaryDirectory() as folder:
            main(folder)
