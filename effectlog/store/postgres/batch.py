"""Locks, loads and writes back the rows that one PostgreSQL transaction works on.

Each kind of read or write takes one statement, however many rows are involved. A transaction never waits for
a run that another transaction has locked. It raises ``BlockedError`` instead and writes nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from effectlog.model import MarkKind, RunState
from effectlog.store import row_mapping
from effectlog.store.postgres.connection.errors import LostRaceError
from effectlog.store.postgres.schema import claim_lock_key, lock_key
from effectlog.store.rules.working_set import WorkingSet, mark_id

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from effectlog.store.postgres.connection.pool import Querying
    from effectlog.store.rows import EffectRow, RunRow
    from effectlog.store.rules.working_set import IdempotencyKey, RowsNeeded

LEASE_CLOCK = "server"
"""Leases use the server's wall clock, which stays valid after a restart or a standby's promotion."""


COLUMNS: Mapping[str, Callable[[Any], row_mapping.Columns]] = {
    "insert_key": row_mapping.key_insert,
    "insert_run": row_mapping.run_insert,
    "insert_attempt": row_mapping.attempt_insert,
    "insert_mark": row_mapping.mark_columns,
    "remove_mark": row_mapping.mark_id_columns,
    "forget_waits": tuple,
    "insert_wait": tuple,
    "note_look": tuple,
    "note_trace": row_mapping.trace_update,
    "end_attempt": row_mapping.attempt_end,
    "save_effect": row_mapping.effect_columns,
    "update_run": row_mapping.run_update,
    "remove_schedule": lambda task: (task,),
    "insert_schedule": row_mapping.schedule_columns,
    "update_schedule": row_mapping.schedule_columns,
    "update_ended_run": row_mapping.run_update,
    "save_limit": row_mapping.limit_columns,
    "remove_limit": lambda name: (name,),
    "use_migration": lambda name: (name,),
}


_TAKEN_ONCE = {"insert_key": "an idempotency key", "insert_schedule": "a schedule's name"}


class BlockedError(Exception):
    """Another transaction has locked these runs. Nothing was written."""

    def __init__(self, run_ids: frozenset[str]) -> None:
        super().__init__(", ".join(sorted(run_ids)))
        self.run_ids = run_ids


class Batch:
    """The working set of one transaction, and the statements that fill and flush it."""

    def __init__(
        self, connection: Querying, sql: Mapping[str, str], schema: str, *, locking: bool = True
    ) -> None:
        self.connection = connection
        self.sql = sql
        self._schema = schema
        self._locking = locking
        self.working_set = WorkingSet(now=0.0, lease_now=0.0, lease_clock=LEASE_CLOCK)
        self.wrote = False
        self.news = False
        """Whether the batch made a change that other processes may be waiting for."""

    async def fetch(self, statement: str, *args: Any) -> list[Any]:
        return await self.connection.fetch(self.sql[statement], *args)

    async def write(self, statement: str, *args: Any) -> list[Any]:
        self.wrote = True
        return await self.fetch(statement, *args)

    async def write_rows(self, statement: str, rows: Sequence[Sequence[Any]]) -> list[Any]:
        """Write many rows with one statement that takes an array for each column."""
        return await self.write(statement, *zip(*rows, strict=True))

    # --- locking and loading ---------------------------------------------------------------------

    async def lock_limits(self, names: Iterable[str]) -> None:
        """Stop other workers from claiming these concurrency-limited tasks until the transaction ends."""
        keys = [claim_lock_key(self._schema, name) for name in names]
        if keys:
            await self.fetch("advisory_locks", keys)

    async def without_lock(self, owners: Iterable[str]) -> frozenset[str]:
        """Return the owners without a liveness lock. They can't re-register until the transaction ends."""
        asked = frozenset(owners)
        return asked - {row[0] for row in await self.fetch("lock_owners", sorted(asked))}

    async def lock_marks(self, run_ids: Iterable[str]) -> None:
        """Stop other transactions from parking or signalling these runs until this transaction ends.

        A caller's transaction doesn't lock a running run's row, because that would block its heartbeats. Only
        this advisory lock keeps a run from missing a signal sent while it parks. Raises BlockedError.
        """
        wanted = sorted(run_ids)
        if not wanted:
            return
        keys = [lock_key(self._schema, "marks", run_id) for run_id in wanted]
        got = await self.fetch("try_mark_locks", keys)
        busy = frozenset(run_id for run_id, (free,) in zip(wanted, got, strict=True) if not free)
        if busy:
            raise BlockedError(busy)

    async def lock_runs(self, run_ids: Iterable[str], *, locking: bool | None = None) -> set[str]:
        """Lock and load the runs, and read the server's clock. Return the ids that are busy or missing."""
        wanted = set(run_ids)
        locks = self._locking if locking is None else locking
        rows = await self.fetch("lock_runs" if locks else "see_runs", sorted(wanted))
        # Use the time at which all rows were locked, so that time spent locking doesn't extend a lease.
        self.working_set.now = self.working_set.lease_now = max(row[19] for row in rows)
        present = {row[0]: tuple(row)[:19] for row in rows if row[0] is not None}
        for run in row_mapping.readable(row_mapping.run_from, present.values()):
            self.working_set.runs[run.id] = run
        return wanted - present.keys()

    async def load(self, wanted: RowsNeeded) -> None:
        """Lock the runs and load all wanted rows. Raise BlockedError if a run is already locked."""
        missing = await self.lock_runs(wanted.runs)
        if missing:
            blocked = frozenset(row[0] for row in await self.fetch("existing_runs", sorted(missing)))
            if blocked:
                raise BlockedError(blocked)
        if not self._locking:
            await self._lock_sleepers(wanted.woken)
        if wanted.marks:
            await self._keep_marks(
                "load_awaited_marks", *zip(*row_mapping.mark_ids(wanted.marks), strict=True)
            )
        asked = self.working_set.asked()
        if asked:
            await self._keep_marks("load_questions", asked)
        if wanted.effects:
            rows = await self.fetch("load_effects", *zip(*wanted.effects, strict=True))
            self._keep_effects(row_mapping.effect_from(tuple(row)) for row in rows)
        unsettled_of = self.working_set.need_unsettled(wanted)
        if unsettled_of:
            rows = await self.fetch("load_unsettled", sorted(unsettled_of))
            self._keep_effects(row_mapping.readable(row_mapping.effect_from, map(tuple, rows)))
        if wanted.awaited_by or wanted.ends:
            await self._load_ends(wanted)
        await self.load_keys(wanted.keys)
        await self._load_schedules(wanted)
        if wanted.limits:
            await self._load_limits(wanted.limits)

    async def _load_schedules(self, wanted: RowsNeeded) -> None:
        rows: list[Any] = []
        if wanted.schedules:
            rows = await self.fetch("lock_schedules")
        elif wanted.ticks:
            rows = await self.fetch("try_schedules", sorted(wanted.ticks))
        for row in rows:
            self.working_set.schedules[row[0]] = row_mapping.schedule_from(tuple(row))

    async def _load_limits(self, wanted: Mapping[str, bool]) -> None:
        rows = await self.fetch("lock_limit_rows", list(wanted))
        missing = {name for name, made in wanted.items() if made} - {row[0] for row in rows}
        if missing:
            await self.write("make_limits", sorted(missing))
            rows = await self.fetch("lock_limit_rows", list(wanted))
        for *row, now in rows:
            self.working_set.limits[row[0]] = row_mapping.limit_from(row)
            self.working_set.now = self.working_set.lease_now = now  # Locking may have taken a while.

    async def _lock_sleepers(self, woken: set[str]) -> None:
        """Lock the runs that the batch may wake. Raise BlockedError if one is locked or just claimed."""
        runs = self.working_set.runs
        asleep = {run_id for run_id in woken if run_id in runs and _is_asleep(runs[run_id])}
        missed = await self.lock_runs(asleep, locking=True) if asleep else set[str]()
        missed |= {run_id for run_id in asleep - missed if not _is_asleep(runs[run_id])}
        if missed:
            raise BlockedError(frozenset(missed))

    async def _keep_marks(self, statement: str, *args: Any) -> None:
        for row in await self.fetch(statement, *args):
            mark = row_mapping.mark_from(tuple(row))
            self.working_set.marks[mark_id(mark)] = mark

    async def _load_ends(self, wanted: RowsNeeded) -> None:
        """Load whether the awaited runs have ended, and keep them from changing until the commit."""
        working_set = self.working_set
        if wanted.awaited_by:
            working_set.await_ends(await self.fetch("load_waits", sorted(wanted.awaited_by)))
        asked = sorted(wanted.ends.union(*working_set.awaited_by.values()))
        for run_id, ended in await self.fetch("load_whether_ended", asked):
            if ended is not None:
                working_set.ends[run_id] = ended

    async def load_keys(self, keys: Collection[IdempotencyKey]) -> None:
        if keys:
            for row in await self.fetch("load_keys", *zip(*keys, strict=True)):
                self.working_set.keys[row[0], row[1]] = row_mapping.key_from(row)

    def _keep_effects(self, effects: Iterable[EffectRow]) -> None:
        for effect in effects:
            self.working_set.effects.setdefault((effect.run_id, effect.key), effect)

    # --- writing back ----------------------------------------------------------------------------

    async def flush(self) -> None:
        """Write the working set's pending changes, so that later queries in the transaction see them."""
        working_set = self.working_set
        self.news = self.news or is_news(working_set)
        for statement, rows in working_set.pending():
            if statement == "update_run" and working_set.just_ended():
                statement = "update_ended_run"  # noqa: PLW2901 - update_run, plus the waits table
            written = await self.write_rows(statement, list(map(COLUMNS[statement], rows)))
            if statement in _TAKEN_ONCE and len(written) < len(rows):
                raise LostRaceError(f"{_TAKEN_ONCE[statement]} was taken by another process")
        if deciders := working_set.noted_deciders():
            await self.write_rows("note_decider", deciders)
        working_set.clear_changes()


def is_news(working_set: WorkingSet) -> bool:
    """Whether something has changed that other processes may be waiting for."""
    runs = map(working_set.runs.__getitem__, working_set.changed_runs)
    return (
        bool(working_set.new_runs)
        or any(mark.kind is MarkKind.SIGNAL for mark in working_set.new_marks)
        or any(run.state is not RunState.RUNNING or run.cancel_requested for run in runs)
    )


def _is_asleep(run: RunRow) -> bool:
    """Whether a signal or answer could wake the run, or replace a value that made the run fail."""
    return run.state in (RunState.WAITING, RunState.HELD, RunState.FAILED)
