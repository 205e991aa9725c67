"""Danger: an operator's view reads a batch's parent, or the workers, again for each run."""

from __future__ import annotations

import pytest
from support.on_each_store import store
from support.polling import eventually_sync

from benchmarks.batch import child, command, cost_of, costs
from effectlog import EffectLog, Retry, current_log, durable_task, effect, join

__all__ = ["store"]

CHILDREN = 300


@pytest.mark.gate_runs("sqlite")
@pytest.mark.slow
def test_no_view_reads_the_parents_records_for_a_child(store: str) -> None:
    found = costs(store, CHILDREN)
    most_rows = {
        "doctor": 4 * CHILDREN,
        **dict.fromkeys(["runs", "page of runs", "first page"], 400),
        **dict.fromkeys(["show CHILD", "child's page", "child's result"], 30),
    }
    assert {
        name: found[name].rows for name, most in most_rows.items() if not 0 < found[name].rows < most
    } == {}
    assert found["show --tree"].queries.total() < 20
    for name in ("show PARENT", "parent's page"):
        assert found[name].queries["load_attempts"] == 1, name


@effect(key="refund")
async def refund() -> None:
    pass


@durable_task
async def refunds(run_id: str, error: str) -> None:
    await refund()


@durable_task(retry=Retry(max_attempts=1), on_dead=refunds)
async def fails_with_its_children() -> None:
    await join(
        [await current_log().enqueue(child.with_options(idempotency_key=key), 1) for key in "abcdefgh"]
    )


def test_doctor_reads_the_journal_of_a_parents_handler_once(
    store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("effectlog._tools.doctor.examination._DEAD", 2)  # The size of a page.
    with EffectLog(store) as log, log.sync.worker():
        log.sync.enqueue(fails_with_its_children)
        eventually_sync(lambda: log.sync.list_runs(state="succeeded"))
    assert cost_of(lambda: command(store, "doctor")).queries["load_journal"] == 1


def test_a_list_of_pending_runs_reads_the_workers_no_more_often_than_one_run(store: str) -> None:
    reads = []
    for count in (1, 20):
        with EffectLog(store) as log:
            log.sync.enqueue_many(child, [(0,)] * count)
        reads.append(cost_of(lambda: command(store, "runs")).queries["load_workers"])
    assert reads == [2, 2]  # For the notes, and for the next steps.
