"""Implements the read-only queries of the SQLite store."""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec.structs import replace

from effectlog.model import RunState
from effectlog.store.protocol import TO_WAKE, Backlog, Due, FailureRow, RunFilter, WorkerRow
from effectlog.store.rows import FIRST_PLACE
from effectlog.store.sql import row_mapping
from effectlog.store.sql.row_mapping import stored_doubts, with_sizes
from effectlog.store.sql.statements import count_runs, find_runs
from effectlog.store.sqlite import database_file
from effectlog.store.sqlite.file_guard import check_not_moved
from effectlog.store.sqlite.transaction import SQL, as_json, load_runs, load_summaries

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from effectlog.clock import Clock
    from effectlog.store.commands import Subscription
    from effectlog.store.rows import (
        EffectRow,
        LimitRow,
        MarkRow,
        Place,
        RunEnd,
        RunRow,
        ScheduleRow,
        StoredDoubt,
        StoredRun,
        StoredSummary,
    )
    from effectlog.store.sqlite.file_guard import FileGuard

T = TypeVar("T")
R = TypeVar("R")


class SqliteReads:
    """The store's read methods. A subclass provides ``_read``, which runs a function on a connection."""

    _clock: Clock
    _path: str
    _guard: FileGuard | None

    @property
    def name(self) -> str:
        """The store's URL."""
        return f"sqlite:///{self._path}"

    async def _read(self, function: Callable[..., T], *args: Any) -> T:
        raise NotImplementedError

    async def get(self, run_id: str) -> StoredRun | None:
        found = await self._read(_snapshot, load_runs, [run_id])
        return found[0] if found else None

    async def summary(self, run_id: str) -> StoredSummary | None:
        found = await self._read(_snapshot, load_summaries, [run_id])
        return found[0] if found else None

    async def find(self, query: RunFilter) -> list[StoredSummary]:
        return await self._read(_snapshot, _find, query)

    async def find_whole(self, query: RunFilter, most: int) -> list[StoredRun] | list[StoredSummary]:
        return await self._read(_snapshot, _find_whole, (query, most))

    async def get_many(self, run_ids: Sequence[str]) -> list[StoredRun]:
        return await self._read(_snapshot, load_runs, run_ids)

    async def unsettled(
        self, limit: int, *, after: Place | None = None, operation_id: str | None = None
    ) -> list[StoredDoubt]:
        since, run_id, effect_key = after or FIRST_PLACE
        wanted = {"since": since, "run_id": run_id, "effect_key": effect_key}
        return await self._read(
            _snapshot, _unsettled, wanted | {"operation_id": operation_id, "limit": limit}
        )

    async def outcomes(
        self, limit: int, since: float, until: float, *, after: tuple[str, str] = ("", "")
    ) -> list[EffectRow]:
        run_id, key = after
        rows = await self._rows(
            "find_outcomes", run_id=run_id, effect_key=key, since=since, until=until, limit=limit
        )
        return list(row_mapping.readable(row_mapping.effect_from, rows))

    async def count(self, query: RunFilter) -> int:
        statement, values = count_runs(SQL, query, lambda _: "?")
        ((found,),) = await self._read(fetch, statement, tuple(values))
        return int(found)

    async def failures(self, limit: int) -> list[FailureRow]:
        return [FailureRow(*row) for row in await self._rows("newest_failures", limit)]

    async def ids_with(self, part: str, limit: int) -> list[str]:
        return [row[0] for row in await self._rows("ids_with", part=part, limit=limit)]

    async def keys_like(self, key: str, blanks: str) -> list[str]:
        # A matching key has a blank where it first differs from ``key``, so scan only those index prefixes.
        starts = [
            key[:at] + blank for at in range(len(key) + 1) for blank in blanks if blank != key[at : at + 1]
        ]
        return [row[0] for row in await self._rows("keys_that_begin", as_json(starts))]

    async def task_names(self) -> list[str]:
        return [row[0] for row in await self._rows("task_names")]

    async def states(self, run_ids: Sequence[str]) -> dict[str, RunState]:
        rows = await self._rows("read_states", as_json(run_ids))
        return {run_id: RunState(state) for run_id, state in rows}

    async def ends(self, run_ids: Sequence[str]) -> dict[str, RunEnd | None]:
        return {row[0]: row_mapping.end_from(row) for row in await self._rows("load_ends", as_json(run_ids))}

    async def due(self, tasks: Sequence[str]) -> Due:
        check_not_moved(
            self._guard
        )  # Otherwise an idle worker would keep polling a file that was deleted or replaced.
        return await self._read(_due, as_json(tasks), self._clock.wall())

    async def owners(self) -> dict[str, str]:
        return dict(await self._rows("load_owners"))

    async def lapsed(self, dead_owners: frozenset[str]) -> list[RunRow]:
        clock = self._clock
        rows = await self._rows(
            "lapsed", clock=clock.identity, now=clock.monotonic(), dead_owners=as_json(dead_owners)
        )
        return list(row_mapping.readable(row_mapping.run_from, rows))

    async def next_lapse(self) -> float | None:
        now = self._clock.monotonic()
        ((ends,),) = await self._rows("next_lapse", clock=self._clock.identity, now=now)
        return None if ends is None else ends - now

    async def subscriptions(self, event: str) -> list[Subscription]:
        return [row_mapping.subscription_from(row) for row in await self._rows("load_subscriptions", event)]

    async def schedules(self) -> list[ScheduleRow]:
        return [row_mapping.schedule_from(row) for row in await self._rows("load_schedules")]

    async def limits(self) -> list[LimitRow]:
        return [row_mapping.limit_from(row) for row in await self._rows("read_limits")]

    async def workers(self) -> list[WorkerRow]:
        rows = await self._rows("load_workers")
        return [replace(WorkerRow(*row), tasks=row_mapping.names_from(row[-1])) for row in rows]

    async def questions(self) -> list[MarkRow]:
        return list(row_mapping.readable(row_mapping.mark_from, await self._rows("unanswered")))

    async def dead_letters(self, since: float) -> dict[str, int]:
        return {row[0]: row[1] for row in await self._rows("count_dead_letters", since)}

    async def backlog(self) -> Backlog:
        states = dict(await self._rows("count_open_states"))
        tasks = await self._rows("backlog_by_task")
        ((oldest_doubt, doubts),) = await self._rows("doubts_left")
        now = self._clock.wall()
        return Backlog(
            states,
            {task: _age(due_at, now) for task, due_at, _ in tasks},
            {task: failed for task, _, failed in tasks},
            doubts,
            _age(oldest_doubt, now),
        )

    async def parked(self) -> dict[str, int]:
        return dict(await self._rows("count_waits"))

    async def health(self) -> dict[str, object]:
        states = dict(await self._rows("count_states"))
        pending = [
            {"task": task, "count": count, "due_at": due_at}
            for task, count, due_at in await self._rows("count_pending_tasks")
        ]
        ((doubt,),) = await self._rows("oldest_doubt")
        return {
            "store": self.name,
            "sqlite": sqlite3.sqlite_version,
            "wal_reset_bug": database_file.reset_bug(),
            "states": states,
            "waiting": dict(await self._rows("count_waits")),
            "waiting_tasks": dict(await self._rows("count_waiting_tasks")),
            "pending": pending,
            "oldest_doubt_at": doubt,
            "bytes": database_file.size(self._path),
            "wal_bytes": database_file.size(f"{self._path}-wal"),
            "clock": self._clock.identity,
        }

    async def mark(self) -> str | None:
        rows = await self._rows("load_mark")
        return str(rows[0][0]) if rows and rows[0][0] is not None else None

    async def _rows(self, statement: str, *values: Any, **named: Any) -> list[Any]:
        return await self._read(fetch, SQL[statement], named or values)


def _age(since: float | None, now: float) -> float:
    return 0.0 if since is None else max(0.0, now - since)


def fetch(
    connection: sqlite3.Connection, statement: str, parameters: tuple[Any, ...] | dict[str, Any]
) -> list[Any]:
    return connection.execute(statement, parameters).fetchall()


def _due(connection: sqlite3.Connection, tasks: str, now: float) -> Due:
    ((due, next_at),) = fetch(connection, SQL["next_due"], {"tasks": tasks, "now": now})
    to_wake = fetch(connection, SQL["to_look_at"], (TO_WAKE,))
    return Due(bool(due), None if next_at is None else next_at - now, tuple(row[0] for row in to_wake))


def _snapshot(connection: sqlite3.Connection, read: Callable[[sqlite3.Connection, T], R], what: T) -> R:
    """Call ``read`` in one consistent snapshot, and release the snapshot immediately afterwards."""
    connection.execute("BEGIN")
    try:
        return read(connection, what)
    finally:
        connection.execute("COMMIT")


def _unsettled(connection: sqlite3.Connection, wanted: dict[str, Any]) -> list[StoredDoubt]:
    effects = fetch(connection, SQL["find_unsettled"], wanted)
    runs = fetch(connection, SQL["load_runs"], (as_json({effect[0] for effect in effects}),))
    return stored_doubts(runs, effects)


def _find(connection: sqlite3.Connection, query: RunFilter) -> list[StoredSummary]:
    return load_summaries(connection, _found(connection, query))


def _find_whole(
    connection: sqlite3.Connection, wanted: tuple[RunFilter, int]
) -> list[StoredRun] | list[StoredSummary]:
    query, most = wanted
    run_ids = _found(connection, query)
    sizes = dict(fetch(connection, SQL["measure_runs"], {"run_ids": as_json(run_ids)}))
    if sum(sizes.values()) <= most:
        return load_runs(connection, run_ids)
    return with_sizes(load_summaries(connection, run_ids), sizes)


def _found(connection: sqlite3.Connection, query: RunFilter) -> list[str]:
    before = None
    if query.before is not None:
        before = connection.execute(SQL["place_in_list"], {"run_id": query.before}).fetchone()
        if before is None:
            return []
    rows = connection.execute(*find_runs(SQL, query, before, lambda _: "?"))
    return [row[0] for row in rows.fetchall()]
