"""A claim for a task with keys must not read its backlog."""

from __future__ import annotations

import pytest

from benchmarks.backlog import BACKLOGS, TASKS, costs
from benchmarks.lines import blocked


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.gate_runs("*-50000-sqlite", "a busy key among sleeping ones-50000-postgresql")
@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=pytest.mark.postgres)])
@pytest.mark.parametrize("size", [50_000, pytest.param(1_000_000, marks=pytest.mark.long)])
@pytest.mark.parametrize("name", BACKLOGS)
async def test_a_larger_backlog_does_not_double_a_claims_cost(kind: str, size: int, name: str) -> None:
    small, large = [await costs(kind, BACKLOGS[name], runs) for runs in (10_000, size)]
    for task in TASKS:
        (few, taken), (many, taken_too) = small[task], large[task]
        assert 0 < many <= 2 * few, task
        assert taken == taken_too == (0 if "busy" in name and task == "concurrency_key" else 20), task


@pytest.mark.slow
@pytest.mark.usefixtures("own_schedules")
@pytest.mark.gate_runs("300-sqlite")
@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=pytest.mark.postgres)])
@pytest.mark.parametrize(
    "size",
    [
        pytest.param(300, marks=pytest.mark.timeout(900)),
        # A line moves one run at a time, which takes ten times as long beside other tests as alone.
        pytest.param(10_000, marks=[pytest.mark.long, pytest.mark.timeout(3600)]),
    ],
)
def test_a_longer_line_takes_no_more_statements_for_each_run(kind: str, size: int) -> None:
    short, long = (blocked(kind, runs, others=200) for runs in (30, size))
    for phase in ("joining the line", "leaving the line"):
        assert 0 < long[phase].statements < 1.5 * short[phase].statements, phase
