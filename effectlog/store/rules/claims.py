"""Selects the due runs that a claim may take within concurrency limits.

A search yields queries for the store to execute, so dialects contain no selection logic. The results are only
candidates: ``claim`` checks each run again once its row is locked.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from effectlog.store import commands as c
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


type Question = CountRunning | BusyKey | FindDue | FindDueKeyed
type Row = Sequence[Any]
"""A candidate is (run id, due_at, seq, crashes)."""

MOST_RECORDS = 10_000
"""The most effects that one claim reads. A hundred long journals would delay heartbeats for seconds."""
type Search[T] = Generator[Question, Sequence[Row], T]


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

    A claim for a specific run gets that run, unless the task's concurrency limits are reached. A store with
    the capability ``OrdersWork`` calls ``key_turns.candidates`` instead.
    """

    def by_key(task: c.TaskLimit, room: int) -> Search[list[Row]]:
        return list((yield FindDueKeyed(task.names, room, command.suspects)))

    return by_priority(command, by_key)


def by_priority[T](
    command: c.Claim, by_key: Callable[[c.TaskLimit, int], Generator[T, Sequence[Row], list[Row]]]
) -> Generator[Question | T, Sequence[Row], list[str]]:
    """Fill the claim from the highest priority down. ``by_key`` finds so many runs of a task with keys."""
    if command.run_id is not None:
        return [command.run_id] if (yield from _has_capacity(command, command.run_id)) else []
    taken: list[Row] = []
    for priority in sorted({task.priority for task in command.tasks}, reverse=True):
        wanted, level = command.limit - len(taken), [one for one in command.tasks if one.priority == priority]
        if wanted <= 0:
            break
        free = tuple(name for task in level if not (_limited(task) or task.fair) for name in task.names)
        found = yield from due(command, free, wanted)
        for task in level:
            if (_limited(task) or task.fair) and (room := (yield from _room(task, wanted))) > 0:
                has_keys = task.keyed or task.fair
                found += yield from by_key(task, room) if has_keys else due(command, task.names, room)
        taken += sorted(found, key=due_order)
        suspects = [row for row in taken if row[3] >= c.SUSPECT_CRASHES]
        taken = [row for row in taken if row not in suspects[1:]][: command.limit]
        if suspects[1:]:
            break  # They may hide other runs of this priority, which the next claim finds.
    return [row[0] for row in taken]


def due_order(row: Row) -> tuple[float, int]:
    return row[1], row[2]


def _has_capacity(command: c.Claim, run_id: str) -> Search[bool]:
    for task in command.tasks:
        if (yield from _room(task, 1)) < 1:
            return False
        if task.keyed and len((yield BusyKey(task.names, run_id))) >= task.per_key:
            return False
    return True


def _room(task: c.TaskLimit, wanted: int) -> Search[int]:
    """Return how many more runs, up to ``wanted``, the task's concurrency limit allows."""
    if task.concurrency is None:
        return wanted
    ((running,),) = yield CountRunning(task.names)
    return min(wanted, task.concurrency - int(running))


def due(command: c.Claim, names: tuple[str, ...], limit: int) -> Search[list[Row]]:
    """Return the first ``limit`` due runs overall. The query may return ``limit`` for each task."""
    if not names:
        return []
    found = yield FindDue(names, limit, command.suspects)
    return sorted(found, key=due_order)[:limit]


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
