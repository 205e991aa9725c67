"""Implements the read-only queries of the PostgreSQL store."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, TypeVar

from effectlog.model import RunState
from effectlog.store.postgres.schema import claim_lock_key
from effectlog.store.postgres.transaction import LEASE_CLOCK
from effectlog.store.protocol import TO_WAKE, Backlog, Due, FailureRow, RunFilter, WorkerRow
from effectlog.store.rows import FIRST_PLACE
from effectlog.store.sql import row_mapping
from effectlog.store.sql.row_mapping import (
    note_awaited,
    stored_doubts,
    summaries,
    waiting_for_others,
    whole_runs,
    with_sizes,
)
from effectlog.store.sql.statements import count_runs, find_runs

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence

    from effectlog.store import commands as c
    from effectlog.store.postgres.connection import Connection
    from effectlog.store.postgres.liveness import PostgresLiveness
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

T = TypeVar("T")
R = TypeVar("R", "StoredRun", "StoredSummary")

_LONG_READ = 60.0
"""Timeout in seconds for the health queries of ``effectlog doctor``, which are slow on a large store."""
_OPENED_AGAIN = 2.0
"""Seconds within which a broken liveness session normally reconnects."""


class PostgresReads:
    """The store's read methods. A subclass provides ``_read``, which runs a function on a connection."""

    _sql: Mapping[str, str]
    _schema: str
    _pooled: bool

    @property
    def name(self) -> str:
        """The store's URL, without the password."""
        raise NotImplementedError

    @property
    def liveness(self) -> PostgresLiveness:
        raise NotImplementedError

    async def _read(
        self,
        use: Callable[[Connection], Awaitable[T]],
        *,
        one_statement: bool = False,
        limit: float | None = None,
    ) -> T:
        """Run ``use`` in one snapshot, retrying if the connection breaks."""
        raise NotImplementedError

    async def confirm(self) -> None:
        """Wait until all data read so far is durable, including on any synchronous standby."""
        raise NotImplementedError

    async def _rows(self, statement: str, *args: Any) -> list[Any]:
        return await self._read(
            lambda connection: connection.fetch(self._sql[statement], *args), one_statement=True
        )

    def _fetching(self, connection: Connection) -> Callable[..., Awaitable[list[Any]]]:
        async def fetch(statement: str, *args: Any) -> list[Any]:
            return await connection.fetch(self._sql[statement], *args)

        return fetch

    async def get(self, run_id: str) -> StoredRun | None:
        found = await self._read(lambda connection: load_whole(self._fetching(connection), [run_id]))
        return found[0] if found else None

    async def summary(self, run_id: str) -> StoredSummary | None:
        found = await self._read(lambda connection: load_summaries(self._fetching(connection), [run_id]))
        return found[0] if found else None

    async def find(self, query: RunFilter) -> list[StoredSummary]:
        async def use(connection: Connection) -> list[StoredSummary]:
            return await load_summaries(self._fetching(connection), await self._found(connection, query))

        return await self._read(use)

    async def find_whole(self, query: RunFilter, most: int) -> list[StoredRun] | list[StoredSummary]:
        async def use(connection: Connection) -> list[StoredRun] | list[StoredSummary]:
            fetch, run_ids = self._fetching(connection), await self._found(connection, query)
            sizes = {row[0]: row[1] for row in await fetch("measure_runs", run_ids)}
            if sum(sizes.values()) <= most:
                return await load_whole(fetch, run_ids)
            return with_sizes(await load_summaries(fetch, run_ids), sizes)

        return await self._read(use)

    async def _found(self, connection: Connection, query: RunFilter) -> list[str]:
        before = None
        if query.before is not None:
            places = await connection.fetch(self._sql["place_in_list"], query.before)
            if not places:
                return []
            before = places[0]
        statement, values = find_runs(self._sql, query, before, lambda number: f"${number}")
        return [row[0] for row in await connection.fetch(statement, *values)]

    async def get_many(self, run_ids: Sequence[str]) -> list[StoredRun]:
        return await self._read(lambda connection: load_whole(self._fetching(connection), run_ids))

    async def unsettled(
        self, limit: int, *, after: Place | None = None, operation_id: str | None = None
    ) -> list[StoredDoubt]:
        async def use(connection: Connection) -> list[StoredDoubt]:
            fetch = self._fetching(connection)
            effects = await fetch("find_unsettled", *(after or FIRST_PLACE), operation_id, limit)
            runs = await fetch("load_runs", sorted({effect[0] for effect in effects}))
            return stored_doubts(map(tuple, runs), map(tuple, effects))

        return await self._read(use)

    async def outcomes(
        self, limit: int, since: float, until: float, *, after: tuple[str, str] = ("", "")
    ) -> list[EffectRow]:
        rows = await self._rows("find_outcomes", *after, since, until, limit)
        return list(row_mapping.readable(row_mapping.effect_from, map(tuple, rows)))

    async def count(self, query: RunFilter) -> int:
        statement, values = count_runs(self._sql, query, lambda number: f"${number}")
        ((found,),) = await self._read(lambda connection: connection.fetch(statement, *values))
        return int(found)

    async def failures(self, limit: int) -> list[FailureRow]:
        return [FailureRow(*row) for row in await self._rows("newest_failures", limit)]

    async def ids_with(self, part: str, limit: int) -> list[str]:
        return [row[0] for row in await self._rows("ids_with", part, limit)]

    async def keys_like(self, key: str, blanks: str) -> list[str]:
        pattern = f"%{'%'.join(key.replace(' ', ''))}%"
        return [row[0] for row in await self._rows("keys_like", pattern, key, blanks)]

    async def task_names(self) -> list[str]:
        return [row[0] for row in await self._rows("task_names")]

    async def states(self, run_ids: Sequence[str]) -> dict[str, RunState]:
        return {row[0]: RunState(row[1]) for row in await self._rows("read_states", list(run_ids))}

    async def ends(self, run_ids: Sequence[str]) -> dict[str, RunEnd | None]:
        rows = await self._rows("load_ends", list(run_ids))
        if rows and rows[0][6]:
            await self.confirm()
        return {row[0]: row_mapping.end_from(tuple(row)) for row in rows}

    async def due(self, tasks: Sequence[str]) -> Due:
        ((due, next_in, to_wake),) = await self._rows("next_due", list(tasks), TO_WAKE)
        return Due(bool(due), next_in, tuple(to_wake))

    async def owners(self) -> dict[str, str]:
        return {row[0]: row[1] for row in await self._rows("load_owners")}

    async def lapsed(self, dead_owners: frozenset[str]) -> list[RunRow]:
        rows = await self._rows("lapsed", LEASE_CLOCK, sorted(dead_owners))
        return list(row_mapping.readable(row_mapping.run_from, map(tuple, rows)))

    async def next_lapse(self) -> float | None:
        ((seconds,),) = await self._rows("next_lapse", LEASE_CLOCK)
        return None if seconds is None else float(seconds)

    async def subscriptions(self, event: str) -> list[c.Subscription]:
        return [row_mapping.subscription_from(row) for row in await self._rows("load_subscriptions", event)]

    async def schedules(self) -> list[ScheduleRow]:
        return [row_mapping.schedule_from(tuple(row)) for row in await self._rows("read_schedules")]

    async def limits(self) -> list[LimitRow]:
        return [row_mapping.limit_from(tuple(row)) for row in await self._rows("read_limits")]

    async def workers(self) -> list[WorkerRow]:
        rows = await self._rows("load_workers")
        return [
            WorkerRow(row[0], row[1], row[2], row[3], row[4], row[5], row[6], tuple(row[7])) for row in rows
        ]

    async def mark(self) -> str | None:
        rows = await self._rows("load_mark")
        return str(rows[0][0]) if rows and rows[0][0] is not None else None

    async def questions(self) -> list[MarkRow]:
        return list(row_mapping.readable(row_mapping.mark_from, map(tuple, await self._rows("unanswered"))))

    async def dead_letters(self, since: float) -> dict[str, int]:
        return {row[0]: row[1] for row in await self._rows("count_dead_letters", since)}

    async def backlog(self) -> Backlog:
        states = await self._rows("count_open_states")
        tasks = await self._rows("backlog_by_task")
        ((oldest_doubt, doubts),) = await self._rows("doubts_left")
        return Backlog(
            {row[0]: row[1] for row in states},
            {row[0]: max(0.0, row[1] or 0.0) for row in tasks},
            {row[0]: row[2] for row in tasks},
            doubts,
            max(0.0, oldest_doubt or 0.0),
        )

    async def parked(self) -> dict[str, int]:
        return {row[0]: row[1] for row in await self._rows("count_waits")}

    async def health(self) -> dict[str, object]:
        async def use(connection: Connection) -> dict[str, object]:
            return await _facts(connection, self._sql)

        about: dict[str, object] = {"store": self.name, "schema": self._schema, "pooler": self._pooled}
        about |= await self._read(use, limit=_LONG_READ)
        about["turns_of_strangers"] = await self._turns_of_strangers()
        return about | {"without_session": await self._without_session()}

    async def _turns_of_strangers(self) -> list[dict[str, object]]:
        """Return sessions of non-worker roles that block a task's claims by holding its advisory lock."""
        tasks = sorted({task for worker in await self.workers() for task in worker.tasks})
        rows = await self._rows(
            "turns_of_strangers", tasks, [claim_lock_key(self._schema, task) for task in tasks]
        )
        return [{"task": row[0], "pid": row[1], "role": row[2]} for row in rows]

    async def _without_session(self) -> list[str]:
        """Return workers that aren't known to be dead but stay without a session, so can't start work."""
        seen = await self._sessionless()
        seen -= await self.liveness.dead(seen)
        if seen:
            await asyncio.sleep(_OPENED_AGAIN)
            seen &= await self._sessionless()
        return sorted(seen)

    async def _sessionless(self) -> frozenset[str]:
        return frozenset(row[0] for row in await self._rows("workers_without_session"))


async def _facts(connection: Connection, sql: Mapping[str, str]) -> dict[str, object]:
    """Return run counts, the oldest in-doubt effect's start, and old transactions that may block runs."""

    async def rows(statement: str) -> list[Any]:
        return await connection.fetch(sql[statement])

    pending = await rows("count_pending_tasks")
    waiting = await rows("open_transactions")
    return {
        "postgresql": await connection.fetchval("SHOW server_version"),
        "states": {row[0]: row[1] for row in await rows("count_states")},
        "waiting": {row[0]: row[1] for row in await rows("count_waits")},
        "waiting_tasks": {row[0]: row[1] for row in await rows("count_waiting_tasks")},
        "pending": [{"task": row[0], "count": row[1], "due_at": row[2]} for row in pending],
        "oldest_doubt_at": await connection.fetchval(sql["oldest_doubt"]),
        "bytes": await connection.fetchval(sql["table_bytes"]),
        "open_transactions": [{"pid": row[0], "application": row[1], "seconds": row[2]} for row in waiting],
        "clock": LEASE_CLOCK,
    }


async def load_whole(fetch: Callable[..., Awaitable[list[Any]]], run_ids: Sequence[str]) -> list[StoredRun]:
    """Load runs with their full history, in the order of ``run_ids``. Skip unknown ids."""
    if not run_ids:
        return []
    wanted = list(run_ids)
    parts = ("load_runs", "load_payloads", "load_attempts", "load_journal", "load_marks")
    found = whole_runs(run_ids, *[map(tuple, await fetch(part, wanted)) for part in parts])
    return await _with_awaited(fetch, found)


async def load_summaries(
    fetch: Callable[..., Awaitable[list[Any]]], run_ids: Sequence[str]
) -> list[StoredSummary]:
    """Load run summaries in the order of ``run_ids``. Skip unknown ids."""
    if not run_ids:
        return []
    wanted = list(run_ids)
    rows, unsettled = await fetch("load_summaries", wanted), await fetch("list_unsettled", wanted)
    return await _with_awaited(fetch, summaries(run_ids, map(tuple, rows), map(tuple, unsettled)))


async def _with_awaited(fetch: Callable[..., Awaitable[list[Any]]], runs: list[R]) -> list[R]:
    if waiting := waiting_for_others(runs):
        note_awaited(runs, await fetch("load_waits", waiting))
    return runs
