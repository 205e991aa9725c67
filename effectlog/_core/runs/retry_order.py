"""Decides in which order a bulk retry restarts runs, because workers begin the first ones meanwhile."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from effectlog._base.error_info import failed_runs
from effectlog.store.rows import StoredSummary


class Retried(NamedTuple):
    """What the order depends on. A million whole summaries wouldn't fit into memory."""

    id: str
    task: str
    inner: Sequence[str]
    """The runs whose failure this one has passed on."""

    @classmethod
    def of(cls, run: StoredSummary) -> Retried:
        return cls(run.row.id, run.row.task, failed_runs(run.row.error))


def retry_order(newest_first: Sequence[Retried]) -> list[str]:
    """Return the ids from the oldest, so that no ordered run passes an older one.

    A caller follows its inner runs, or it would get their failure again. The other runs of its task are moved
    back with it, to keep their order.
    """
    tasks = {run.id: run.task for run in reversed(newest_first)}
    inner = {run.id: [tasks[one] for one in run.inner if one in tasks] for run in newest_first}
    levels: Counter[str] = Counter()
    for run_id, task in tasks.items():
        levels[task] = max(levels[task], len(inner[run_id]))
    return sorted(tasks, key=lambda one: (levels[tasks[one]], inner[one].count(tasks[one])))
