"""``python -m benchmarks.exports``: time and memory of ``effectlog reconcile`` as the export grows.

Beside each stands a process that only splits the same file into cells with Python's ``csv``.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from effectlog import EffectLog, Retry, RunHeld, durable_task, effect
from effectlog._core.keys import operation_id

DOUBTS = KNOWN = 300
BARE = "import csv\nfor row in csv.reader(open('export.csv')): pass"
RECONCILE = (
    "-m effectlog reconcile --store shop.db --effect pay --csv export.csv --id-column reference "
    "--value-column id --where status=paid --match cents=amount*100 --by ann --json"
)


@effect(key="pay", in_doubt="hold")
def pay(cents: int) -> str:
    if cents < DOUBTS:
        raise ConnectionError
    return f"tr_{cents}"


@durable_task(retry=Retry(max_attempts=1))
def settle(cents: int) -> str:
    return pay(cents)


def fill(store: Path) -> list[str]:
    """Make doubts and known payments, and return their operation ids."""
    with EffectLog(store) as log:
        for cents in range(DOUBTS + KNOWN):
            with suppress(RunHeld):
                log.sync.run(settle, cents)
        return [run.effects[0].operation_id for run in reversed(log.sync.list_runs(limit=DOUBTS + KNOWN))]


def write(path: Path, ids: list[str], lines: int) -> None:
    with path.open("w") as file:
        file.write("date,id,reference,amount,currency,status,name,iban,text\n")
        for n in reversed(range(lines)):
            reference = ids[n] if n < len(ids) else operation_id("another", str(n))
            file.write(f"2026-11-02,tr_{n},{reference},{n / 100:.2f},EUR,paid,Shop {n},DE{n:020},Bill {n}\n")


def measure(folder: str, *arguments: str) -> tuple[float, float, bytes]:
    """Seconds, peak memory in MB, and output of a Python process."""
    began = time.monotonic()
    with subprocess.Popen([sys.executable, *arguments], cwd=folder, stdout=subprocess.PIPE) as process:
        output = process.stdout.read()
        peak = os.wait4(process.pid, 0)[2].ru_maxrss
    return time.monotonic() - began, peak / (1e6 if sys.platform == "darwin" else 1e3), output


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.exports", description=__doc__)
    parser.add_argument("--lines", type=int, nargs="+", default=[10_000, 100_000, 1_000_000])
    sizes = parser.parse_args().lines
    with TemporaryDirectory() as folder:
        ids = fill(Path(folder, "shop.db"))
        for lines in sizes:
            write(Path(folder, "export.csv"), ids, lines)
            bare, *_ = measure(folder, "-c", BARE)
            seconds, peak, output = measure(folder, *RECONCILE.split())
            assert len(json.loads(output)["applied"]) == DOUBTS
            print(
                f"{lines:>10,} lines: {peak:5.0f} MB, {seconds:5.1f} s, {seconds / bare:4.1f} times csv alone"
            )


if __name__ == "__main__":
    main()
