"""SIGKILL to ``manage.py effectlog_worker``: no order is charged or mailed twice, and none is left out."""

from __future__ import annotations

import random
import signal
import time
from collections import Counter
from typing import Any

import pytest
from django_project import Project, read_until
from support.polling import eventually_sync

from effectlog import Applied, EffectLog, NotApplied
from effectlog.testing import CountingDestination

WORKER = ("manage.py", "effectlog_worker")


@pytest.mark.slow
def test_the_kill_of_the_page_charges_once(project: Project) -> None:
    project.scenario("order")
    with EffectLog(project.store) as log:
        with project.started(*WORKER, PAUSE="60") as worker:
            read_until(worker, "charging 1999")
            eventually_sync(lambda: log.sync.list_runs()[0].effects[0].state == "completed", timeout=90)
        with project.started(*WORKER, "--name", "second", "--drain=30") as worker:
            output = read_until(worker, "Subject: Receipt for order 1")
            worker.send_signal(signal.SIGTERM)
            assert worker.wait(30) == 0
        (run,) = log.sync.list_runs()
    assert "charging" not in output
    assert (run.state, len(run.attempts), run.attempts[1].worker) == ("succeeded", 2, "second")


@pytest.mark.timeout(900)
@pytest.mark.gate_runs("2-postgres")
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
@pytest.mark.parametrize(
    "kills", [pytest.param(2, marks=pytest.mark.slow), pytest.param(60, marks=pytest.mark.long)]
)
def test_a_shop_is_right_to_the_cent(project: Project, mailbox: Any, database: str, kills: int) -> None:
    orders = 4 * kills + 4  # Each kill takes at most four receipts, so some are always left.
    project.settings["DEBUG"] = False  # No test reads the log lines, and a full pipe would stop the worker.
    project.scenario("orders", str(orders))
    with CountingDestination("replay") as provider, EffectLog(project.store) as log:
        project.environment["PROVIDER"] = provider.url
        mailbox.silent = True  # So a kill falls between the acceptance and its answer, however late it comes.
        for number in range(kills):
            sent = len(mailbox.mails)
            with project.started(*WORKER, "--concurrency=4", "--log-level=error") as worker:
                read_until(worker, "serves")
                if number < kills / 2:
                    time.sleep(random.uniform(0.05, 0.3))  # The moment of the kill, not a wait.
                else:  # The receipts queue behind the sales, so aim at them.
                    eventually_sync(lambda: len(mailbox.mails) > sent, timeout=90)  # noqa: B023 - called at once
        mailbox.silent = False
        resolved = []

        def is_done() -> bool:
            for doubt in log.sync.list_doubts(effect="effectlog.mail"):
                if doubt.state == "held":  # As the page says: search the server's log for the operation id.
                    found = any(doubt.effect.operation_id in one["Message-ID"] for one in mailbox.mails)
                    answer = Applied(1) if found else NotApplied()
                    log.sync.resolve(doubt.run_id, doubt.effect.key, answer, by="ann")
                    resolved.append(found)
            assert log.sync.list_runs(state="failed") == []
            return len(log.sync.list_runs(state="succeeded", limit=9999, values=False)) >= 2 * orders

        with project.started(*WORKER, "--log-level=error"):
            eventually_sync(is_done, timeout=90)
        runs, charges, requests = log.sync.list_runs(limit=9999), provider.effects(), provider.requests()
    assert len(runs) == 2 * orders
    assert sorted(charge.body["cents"] for charge in charges) == list(range(100, 100 + orders))
    assert sorted(project.scenario("charges").split()) == sorted({request.key for request in requests})
    assert Counter(one["Subject"] for one in mailbox.mails) == {
        f"Receipt for order {number + 1}": 1 for number in range(orders)
    }
    lost = sum(attempt.outcome == "expired" for run in runs for attempt in run.attempts)
    assert lost > 0
    assert any(resolved)
    print(
        f"{database}: {kills} kills, {lost} lost attempts, {orders} orders, {len(requests)} requests, "
        f"{len(charges)} charges, {len(mailbox.mails)} mails, {len(resolved)} held ({sum(resolved)} had arrived)"
    )
