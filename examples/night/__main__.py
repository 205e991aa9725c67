"""A night of a shop, and the morning of who is on call.

    python examples/night           # the night, and a morning in which all is found and put right
    python examples/night --stay    # the night, and the morning is yours

In the night the bank goes away with the answer to one payment, and the workers pause it until it is back.
A release is deployed, the store is locked, and a worker is killed. Log, traces, ``effectlog doctor`` and the
page each lead to the one order of which a person has to decide. With ``--stay`` nobody tells you which it is;
in the end you hear what was paid how often.
Where ``prometheus`` is installed, it watches the workers with the alerts of the deployment page.
Needs the packages of effectlog's ``dev`` extra.
"""

import json
import signal
import sys
import threading
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

from evidence import seen_by
from story import ORDERS, Night


def decide(night: Night) -> None:
    """What is right: look into the bank's own statement, and say what it says."""
    (doubt,) = json.loads(night.call("doubts", "--json"))
    run, key = doubt["run_id"], doubt["effect"]["key"]
    order = key.removeprefix("charge:")
    (payment,) = (line["payment"] for line in night.bank.payments() if line["order"] == order)
    print(f"The bank's statement has {order}: {payment}")
    decision = ["resolve", run, key, "--applied", f'"{payment}"', "--by", "ann"]
    print(night.call(*decision).strip())
    night.wait(ORDERS, "succeeded")


def leave_to_reader(night: Night) -> None:
    print(
        f"""
It is morning, and you are on call. An order of the night is not done. Make sure that each of the {ORDERS}
is paid once.

    export EFFECTLOG_STORE={night.store}
    {night.folder}: the workers' logs, spans.jsonl, and the bank's statement.csv
    metrics: {", ".join(f"http://{worker.health}/metrics" for worker in night.workers.values())}
    alerts: {night.alarms.url or "there is no prometheus on PATH"}

Press Ctrl-C when all is well.""",
        flush=True,
    )
    done = threading.Event()
    for how in (signal.SIGINT, signal.SIGTERM):
        signal.signal(how, lambda *_: done.set())
    while not done.wait(2):
        night.write_statement()  # A payment that is made in the morning is in it, too.


def main(folder: Path, *, stay: bool) -> None:
    with Night(folder) as night:
        night.play()
        if stay:
            leave_to_reader(night)
        else:
            print("\nIt is morning. What leads to the order that matters:")
            for source, said in seen_by(night):
                print(f"  {source:<8} {said}")
            decide(night)
        paid = Counter(line["order"] for line in night.bank.payments())
        print(f"orders: {ORDERS}, paid once: {sum(times == 1 for times in paid.values())}")
        for order in sorted(order for order, times in paid.items() if times > 1):
            print(f"paid {paid[order]} times: {order}")


if __name__ == "__main__":
    with TemporaryDirectory(prefix="night-") as folder:
        main(Path(folder), stay="--stay" in sys.argv)
