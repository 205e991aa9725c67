"""Danger: an operator's view reads a batch's parent, or the workers, again for each run."""

from __future__ import annotations

import pytest
from support.on_each_store import store

from benchmarks.batch import child, command, cost_of, costs
from effectlog import EffectLog

__all__ = ["store"]

CHILDREN = 300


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
        assert found[name].queries["load_runs"] == 1, name


def test_a_list_of_pending_runs_reads_the_workers_no_more_often_than_one_run(store: str) -> None:
    reads = []
    for count in (1, 20):
        with EffectLog(store) as log:
            log.sync.enqueue_many(child, [(0,)] * count)
        reads.append(cost_of(lambda: command(store, "runs")).queries["load_workers"])
    assert reads == [2, 2]  # For the notes, and for the next steps.
