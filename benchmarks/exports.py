"""``python -m benchmarks.exports``: time and memory of ``effectlog reconcile`` as the export grows.

Beside each stands a process that only splits the same file into cells with Python's ``csv``.
With ``--runs``, the store grows instead, and each run has a completed payment.
"""

from __future__ import annotations

import argparse
import json
import os
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg

from benchmarks.filled import NUMBERS
from effectlog import EffectLog, Retry, RunHeld, durable_task, effect
from effectlog._core.keys import operation_id
from tests.support.postgres_server import Server

DOUBTS = KNOWN = 300
BARE = "import csv\nfor row in csv.reader(open('export.csv')): pass"
RECONCILE = (
    "-m effectlog reconcile --store shop.db --effect pay --csv export.csv --id-column reference "
    "--value-column id --where status=paid --match cents=amount*100 --by ann --json"
)
AUDIT = (
    "-m effectlog reconcile --effect pay --csv export.csv --id-column reference --where status=paid --by ann"
)
RUNS = """
INSERT INTO {schema}runs (id, task, state, attempt, due_at, created_at, finished_at, args)
SELECT 'run-' || (10000000 + n), 'settle', 'succeeded', 1, {start} + n, {start} + n, {start} + n, CAST('[]' AS {blob})
FROM {numbers}"""
PAYMENTS = """
INSERT INTO {schema}effects (run_id, effect_key, name, operation_id, fingerprints, policy, state, version, generation,
                             requests, open_requests, executing, attempt, started_at, finished_at, result)
SELECT id, 'pay', 'pay', {uuid}, '{{}}', 'hold', 'completed', 2, 0, 1, 0, '[]', 1, created_at, created_at, args
FROM {schema}runs"""
SQLITE_ID = """printf('%08x-%04x-5%03x-8%03x-%012x', random() & 0xffffffff, random() & 65535, random() & 4095,
                      random() & 4095, random() & 0xffffffffffff)"""
DIALECTS = {
    "sqlite": {"schema": "effectlog_", "blob": "BLOB", "uuid": SQLITE_ID},
    "postgresql": {
        "schema": "effectlog.",
        "blob": "bytea",
        "uuid": "overlay(gen_random_uuid()::text PLACING '5' FROM 15)",
    },
}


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


def write(path: Path, ids: Iterable[tuple[int, Sequence[str]]], times: Mapping[int, int]) -> None:
    with path.open("w") as file:
        file.write("date,id,reference,amount,currency,status,name,iban,text\n")
        for n, (reference,) in ids:
            line = f"2026-11-02,tr_{n},{reference},{n / 100:.2f},EUR,paid,Shop {n},DE{n:020},Bill {n}\n"
            file.write(line * times.get(n, 1))


def measure(folder: str, *arguments: str) -> tuple[float, float, float, bytes]:
    """Seconds, CPU seconds, peak memory in MB, and output of a Python process."""
    began = time.monotonic()
    with subprocess.Popen([sys.executable, *arguments], cwd=folder, stdout=subprocess.PIPE) as process:
        output = process.stdout.read()
        used = os.wait4(process.pid, 0)[2]
    peak = used.ru_maxrss / (1e6 if sys.platform == "darwin" else 1e3)
    return time.monotonic() - began, used.ru_utime + used.ru_stime, peak, output


def audit(folder: str, url: str, dialect: str, runs: int) -> None:
    """Audit 300 payments and then all, with one line left out and another doubled."""
    with EffectLog(url):
        pass
    words = DIALECTS[dialect] | {
        "numbers": NUMBERS[dialect].format(runs=runs),
        "start": time.time() - runs - 9000,
    }
    with closing(sqlite3.connect(url) if dialect == "sqlite" else psycopg.connect(url)) as store:
        for statement in (RUNS, PAYMENTS, "ANALYZE"):
            store.execute(statement.format(**words))
        store.commit()
        for lines in (KNOWN, runs):
            # The ids stay out of this process, because a child's peak memory starts at its parent's.
            cursor = store.cursor() if dialect == "sqlite" else store.cursor("ids")
            cursor.execute(
                f"SELECT operation_id FROM {words['schema']}effects ORDER BY run_id DESC LIMIT {lines}"
            )
            write(Path(folder, "export.csv"), enumerate(cursor), times={100: 0, 200: 2})
            cursor.close()
            seconds, cpu, peak, output = measure(folder, *AUDIT.split(), "--json", "--store", url)
            assert [len(json.loads(output)[part]) for part in ("paid_twice", "missing")] == [1, 1]
            print(
                f"{dialect}, {runs:,} runs, {lines:,} lines: {peak:.0f} MB, {seconds:.1f} s, {cpu:.1f} s of CPU"
            )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.exports", description=__doc__)
    parser.add_argument("--lines", type=int, nargs="+", default=[10_000, 100_000, 1_000_000])
    parser.add_argument("--runs", type=int, help="Audit a store of this many runs.")
    parser.add_argument("--postgres", action="store_true", help="With --runs: start a server for the store.")
    given = parser.parse_args()
    if given.runs:
        with TemporaryDirectory() as folder, ExitStack() as stack:
            if given.postgres:
                stack.callback((server := Server().start()).stop)
                audit(folder, server.url, "postgresql", given.runs)
            else:
                audit(folder, f"{folder}/shop.db", "sqlite", given.runs)
        return
    with TemporaryDirectory() as folder:
        ids = fill(Path(folder, "shop.db"))
        for lines in given.lines:
            each = ((n, [ids[n] if n < len(ids) else operation_id("another", str(n))]) for n in range(lines))
            write(Path(folder, "export.csv"), each, times={})
            bare, *_ = measure(folder, "-c", BARE)
            seconds, _, peak, output = measure(folder, *RECONCILE.split())
            assert len(json.loads(output)["applied"]) == DOUBTS
            print(
                f"{lines:>10,} lines: {peak:5.0f} MB, {seconds:5.1f} s, {seconds / bare:4.1f} times csv alone"
            )


if __name__ == "__main__":
    main()
