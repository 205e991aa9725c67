"""Danger: in a deploy or after a rollback, the last release misreads what a purge or an erase has left."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.released_builds import LATEST, ROOT, environment_of

SHOP = """
import sys
from effectlog import EffectLog, Retry, RunFailed, RunPurged, durable_task, effect

@effect(key="pay", in_doubt="hold")
def pay(order: str) -> None:
    with open("paid", "a") as ledger:
        print(order, file=ledger)

@durable_task(name="sell", key="{order}")
def sell(order: str) -> str:
    pay(order)
    return "sold"

@durable_task(name="bundle", key="{order}", retry=Retry(max_attempts=1))
def bundle(order: str) -> None:
    sell(order)
    raise ValueError(order)

def call(task, order):
    try:
        return log.run(task.with_options(correlation_id="ann"), order)
    except (RunFailed, RunPurged) as error:
        return type(error).__name__

with EffectLog(sys.argv[1]) as opened:
    log = opened.sync
    for line in sys.stdin:
        print(eval(line), flush=True)
"""


@pytest.mark.slow
def test_the_last_release_shares_kept_keys_with_this_build(not_yet_made: str, tmp_path: Path) -> None:
    def start(**changes: str):
        process = subprocess.Popen(
            [sys.executable, "-c", SHOP, not_yet_made],
            env=environment_of(LATEST) | changes,
            cwd=tmp_path,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        running.enter_context(process)

        def ask(expression: str) -> str:
            print(expression, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        return ask

    with ExitStack() as running:
        old = start()
        assert old("call(sell, 'old')") == "sold"
        old_id = old("log.find_run(sell, 'old').id")
        assert old("log.purge(0, keep_keys=3600)") == "1"
        new = start(PYTHONPATH=str(ROOT))  # It migrates the store under the old process.
        assert new("call(bundle, 'new')") == "RunFailed"
        assert new("log.purge(0, 'succeeded')") == "1"
        assert (
            old("call(sell, 'new'), len(log.find_run(bundle, 'new').record().attempts)") == "('RunPurged', 1)"
        )
        assert (
            new(f"len(log.erase([{old_id!r}]).erased), len(log.erase(correlation_id='ann').erased)")
            == "(1, 2)"
        )
        for build in old, start():  # The second one is the rollback.
            assert build("log.purge(0)") == "0"
            assert {build(f"call(sell, {order!r})") for order in ("old", "new")} == {"RunPurged"}
        assert old("call(sell, 'later'), log.purge(0, keep_keys=3600)") == "('sold', 1)"
        assert new("call(sell, 'later')") == "RunPurged"
    assert (tmp_path / "paid").read_text().split() == ["old", "new", "later"]
