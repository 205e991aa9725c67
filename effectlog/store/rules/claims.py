"""Selects the due runs that a claim may take within concurrency limits.

A search yields queries for the store to execute, so dialects contain no selection logic. The results are only
candidates: ``claim`` checks each run again once its row is locked.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias, TypeVar

from effectlog.store import commands as c

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Mapping, Sequence

    from effectlog.store.working_set import WorkingSet


class CountRunning(NamedTuple):
    """A query that counts the running runs of these tasks. It returns one row."""

    names: tuple[str, ...]


class BusyKey(NamedTuple):
    """A query for running runs of these tasks that share this run's concurrency key."""

    names: tuple[str, ...]
    run_id: str


class FindDue(NamedTuple):
    """A query for the first ``limit`` due runs of each of these tasks.

    Suspects (runs that crashed repeatedly) are excluded. ``suspects`` adds the first one of each task.
    """

    names: tuple[str, ...]
    limit: int
    suspects: bool


class FindDueKeyed(NamedTuple):
    """Like ``FindDue``, but returns only the first run for each concurrency key that is not in use.

    ``limit`` applies to all the tasks together.
    """

    names: tuple[str, ...]
    limit: int
    suspects: bool


Question: TypeAlias = "CountRunning | BusyKey | FindDue | FindDueKeyed"
Row: TypeAlias = "Sequence[Any]"
"""A candidate is (run id, due_at, seq, crashes)."""
T = TypeVar("T")

MOST_RECORDS = 10_000
"""The most effects that one claim reads. A hundred long journals would delay heartbeats for seconds."""
Search: TypeAlias = "Generator[Question, Sequence[Row], T]"


def limited_names(commands: Iterable[c.Command]) -> set[str]:
    """Return the names of tasks with a concurrency limit, whose claims must be serialized."""
    return {
        name
        for command in commands
        if isinstance(command, c.Claim)
        for task in command.tasks
        if _limited(task)
        for name in task.names
    }


def _limited(task: c.TaskLimit) -> bool:
    return task.concurrency is not None or task.keyed


def candidates(command: c.Claim) -> Search[list[str]]:
    """Find up to ``command.limit`` runs, longest overdue first, with at most one repeatedly crashed run.

    A claim for a specific run gets that run, unless the task's concurrency limits are reached.
    """
    if command.run_id is not None:
        return [command.run_id] if (yield from _has_capacity(command, command.run_id)) else []
    free = tuple(name for task in command.tasks if not _limited(task) for name in task.names)
    found = yield from _due(command, free, command.limit)
    for task in command.tasks:
        if _limited(task):
            found += yield from _due_within_limits(command, task)
    found.sort(key=_due_order)
    suspects = [row for row in found if row[3] >= c.SUSPECT_CRASHES]
    return [row[0] for row in found if row not in suspects[1:]][: command.limit]


def _due_order(row: Row) -> tuple[float, int]:
    _, due_at, seq, _ = row
    return due_at, seq


def _has_capacity(command: c.Claim, run_id: str) -> Search[bool]:
    for task in command.tasks:
        if (yield from _room(task, 1)) < 1:
            return False
        if task.keyed and (yield BusyKey(task.names, run_id)):
            return False
    return True


def _room(task: c.TaskLimit, wanted: int) -> Search[int]:
    """Return how many more runs, up to ``wanted``, the task's concurrency limit allows."""
    if task.concurrency is None:
        return wanted
    ((running,),) = yield CountRunning(task.names)
    return min(wanted, task.concurrency - int(running))


def _due_within_limits(command: c.Claim, task: c.TaskLimit) -> Search[list[Row]]:
    room = yield from _room(task, command.limit)
    if room > 0 and task.keyed:
        return list((yield FindDueKeyed(task.names, room, command.suspects)))
    return (yield from _due(command, task.names, room))


def _due(command: c.Claim, names: tuple[str, ...], limit: int) -> Search[list[Row]]:
    """Return the first ``limit`` due runs overall. The query may return ``limit`` for each task."""
    if not names or limit <= 0:
        return []
    found = yield FindDue(names, limit, command.suspects)
    return sorted(found, key=_due_order)[:limit]


def with_history(working_set: WorkingSet, found: Iterable[str]) -> list[str]:
    """Return the runs that have earlier attempts, whose history the claim must load."""
    return [run_id for run_id in found if (run := working_set.runs.get(run_id)) and run.attempt]


def readable_at_once(found: Sequence[str], records: Mapping[str, int]) -> list[str]:
    """Return the leading runs whose journals total at most ``MOST_RECORDS``, and always at least one."""
    taken: list[str] = []
    total = 0
    for run_id in found:
        total += records.get(run_id, 0)
        if taken and total > MOST_RECORDS:
            break
        taken.append(run_id)
    return taken


def give_up_damaged(working_set: WorkingSet, run_id: str, error: Exception) -> str:
    """Discard the claim of a run whose row the database refuses to write, and return the error message.

    The store claims such a run separately and fails it with its own statement, so other runs aren't blocked.
    The caller must already have rolled back to the point before this run was claimed.
    """
    forget_claim(working_set, (run_id,))
    return f"the row of run {run_id} is damaged in the store: {error}"


def forget_claim(working_set: WorkingSet, run_ids: Iterable[str]) -> None:
    """Discard the loaded rows and pending writes of a claim that was rolled back."""
    for run_id in run_ids:
        working_set.runs.pop(run_id, None)
    working_set.clear_changes()
