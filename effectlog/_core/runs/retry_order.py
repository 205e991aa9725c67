"""Decides in which order a bulk retry restarts runs, because workers begin the first ones meanwhile."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from effectlog._base.error_info import failed_runs
from effectlog.store.rows import StoredSummary


class Retried(NamedTuple):
    """What the order depends on. A million whole summaries wouldn't fit into memory."""

    id: str
    task: str
    inner: Sequence[str]
    """The runs whose failure this one has passed on. Another run may have created them."""
    parent: str | None = None

    @classmethod
    def of(cls, run: StoredSummary) -> Retried:
        return cls(run.row.id, run.row.task, failed_runs(run.row.error), run.parent_id)


def retry_order(newest_first: Sequence[Retried]) -> list[str]:
    """Return the ids from the oldest, so that no ordered run passes an older one.

    A caller follows its inner runs, or it would get their failure again. The other runs of its task are moved
    back with it, to keep their order.
    """
    tasks = {run.id: run.task for run in reversed(newest_first)}
    calls: list[tuple[str, str]] = []
    for run in newest_first:
        calls += [(run.id, inner) for inner in run.inner if inner in tasks]
        calls += [(run.parent, run.id)] if run.parent in tasks else []
    called: defaultdict[str, set[str]] = defaultdict(set)
    for caller, inner in calls:
        called[tasks[caller]].add(tasks[inner])
    levels = {task: len(_reached(task, called)) for task in set(tasks.values())}
    heights: Counter[str] = Counter()
    for caller, inner in calls:
        if levels[tasks[caller]] == levels[tasks[inner]]:  # Only a recursion stays on its level.
            heights[caller] = max(heights[caller], heights[inner] + 1)
    return sorted(tasks, key=lambda one: (levels[tasks[one]], heights[one]))


def _reached(task: str, called: defaultdict[str, set[str]]) -> set[str]:
    """Return the task, and all tasks that it calls directly or through others."""
    found, new = set[str](), {task}
    while new:
        found |= new
        new = {inner for caller in new for inner in called[caller]} - found
    return found
