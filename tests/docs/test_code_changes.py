"""A run that waits under the old version of a task ends under the recipe of the page on code changes."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.manual import read_page
from support.snippets import run_snippet, snippets

OLD_VERSION = """
from effectlog import EffectLog, blocking, durable_task
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

@durable_task(name="order")
def order(order_id):
    blocking.sleep("cool-off", 86_400)

long_ago = MovableClock(1_000_000_000.0)  # The sleep can't end here, and is over in the next process.
with EffectLog(SqliteStore("shop.db", clock=long_ago)) as log, log.sync.worker():
    run = log.sync.enqueue(order.with_options(idempotency_key="A-1"), "A-1")
    while run.record().state != "waiting":
        pass
"""
AFTER_THE_DEPLOY = """
with EffectLog("shop.db") as log, log.sync.worker():
    run = log.sync.find_run("order", "A-1")
    run.result(timeout=30)
    print([effect.key for effect in run.record().effects])
    print(place(log, "A-1"))
    print(log.sync.purge(0, keep_keys=3_600), "purged")
    print(place(log, "A-1"))
"""


@pytest.mark.slow
def test_a_waiting_run_gets_no_effect_of_the_new_version_and_is_not_repeated(tmp_path: Path) -> None:
    ((_, recipe),) = snippets(read_page("operations/code_changes.md"))
    assert run_snippet(OLD_VERSION, tmp_path).returncode == 0
    done = run_snippet(recipe + AFTER_THE_DEPLOY, tmp_path)
    assert done.stdout.endswith("['ship:A-1']\nis a repeat\n1 purged\nis a repeat\n"), done.stderr
