"""Applies a batch of commands in one PostgreSQL transaction.

The lock order is fixed: concurrency-limited tasks, dead owners, marks, runs by id, idempotency keys. A
command that would stall the batch is *set aside*: it is skipped and returns ``Refusal.BUSY``. Commands are
set aside if another transaction locks their run, or if they start an effect while the session is down.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from effectlog.model import MarkKind, RunState
from effectlog.store import commands as c
from effectlog.store.postgres.connection import LostRaceError, is_unstorable
from effectlog.store.postgres.schema import claim_lock_key, lock_key
from effectlog.store.rules import claims, rate_limits
from effectlog.store.rules import runs as run_rules
from effectlog.store.rules.claims import limited_names
from effectlog.store.rules.execute import execute
from effectlog.store.rules.working_set import WorkingSet, mark_id, needs
from effectlog.store.sql import row_mapping
from effectlog.store.sql.row_mapping import claimed_runs, with_marks

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from effectlog.store.postgres.connection import Querying
    from effectlog.store.rows import EffectRow, RunRow, StoredRun
    from effectlog.store.rules.working_set import IdempotencyKey, RowsNeeded


# --- Locks, loads and writes back the rows that one PostgreSQL transaction works on -------------------------
# Each kind of read or write takes one statement, however many rows are involved. A transaction never waits
# for a run that another transaction has locked. It raises ``BlockedError`` instead and writes nothing.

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


# --- Claims due runs and purges ended runs on PostgreSQL ----------------------------------------------------
# Claims skip locked rows (``SKIP LOCKED``), so workers normally don't wait for each other. Claims for a task
# with a concurrency limit are the exception: they run one transaction at a time.


async def claim(batch: Batch, command: c.Claim, *, apart: bool) -> c.Outcome:
    """Claim due runs. With ``apart``, claim them one at a time and fail any run with a damaged row."""
    await batch.flush()
    found = await _candidates(batch, command)
    if apart:
        stored = [run for run_id in found for run in await _take_alone(batch, command, run_id)]
    else:
        stored = await _take(batch, command, found)
    return c.Claimed(tuple(stored), batch.working_set.now)


async def _take(batch: Batch, command: c.Claim, found: list[str]) -> list[StoredRun]:
    missing = set(found) - batch.working_set.runs.keys()
    if missing:
        await batch.lock_runs(missing)
    if len(begun := claims.with_history(batch.working_set, found)) > 1:
        records = {row[0]: row[1] for row in await _read(batch, "count_records", begun)}
        found = claims.readable_at_once(found, records)
    claimed = run_rules.claim(batch.working_set, command, found)
    first = [attempt for attempt in batch.working_set.begun if attempt.number == 1]
    await batch.flush()
    payloads = await _read(batch, "load_payloads", [run.id for run in claimed])
    # Before its first attempt, a run has no history to load except signals.
    again = [run.id for run in claimed if run.attempt > 1]
    history = [await _read(batch, part, again) for part in ("load_attempts", "load_journal")]
    history.append(await _read(batch, "load_marks", with_marks(payloads)))
    return claimed_runs(claimed, first, payloads, *history)


async def _read(batch: Batch, statement: str, run_ids: list[str]) -> list[tuple[Any, ...]]:
    return [tuple(row) for row in await batch.fetch(statement, run_ids)] if run_ids else []


async def _take_alone(batch: Batch, command: c.Claim, run_id: str) -> list[StoredRun]:
    """Claim one run in a savepoint, so that a row that violates a constraint fails only this run."""
    await batch.connection.fetch("SAVEPOINT part")
    try:
        return await _take(batch, command, [run_id])
    except Exception as error:
        if not is_unstorable(error):
            raise
        await batch.connection.fetch("ROLLBACK TO SAVEPOINT part")
        reason = claims.give_up_damaged(batch.working_set, run_id, error)
        await batch.write("fail_damaged", run_id, reason)
        await batch.write("note_end", [run_id])
        return []
    finally:
        await batch.connection.fetch("RELEASE SAVEPOINT part")


async def _candidates(batch: Batch, command: c.Claim) -> list[str]:
    search = claims.candidates(command)
    try:
        question = next(search)
        while True:
            question = search.send(await _run_claim_query(batch, question))
    except StopIteration as done:
        found: list[str] = done.value
        return found


async def _run_claim_query(batch: Batch, question: claims.Question) -> list[claims.Row]:
    names, now = list(question.names), batch.working_set.now
    match question:
        case claims.CountRunning():
            return await batch.fetch("count_running", names)
        case claims.BusyKey():
            return await batch.fetch("busy_key", names, question.run_id)
        case claims.FindDue():
            return await batch.fetch("claimable", names, now, question.limit, int(question.suspects))
        case claims.FindDueKeyed():
            return await batch.fetch("claimable_keyed", names, now, question.limit, question.suspects)


async def purge(batch: Batch, command: c.Purge) -> c.Outcome:
    await batch.flush()
    states = [state.value for state in command.states]
    only = None if command.run_ids is None else list(command.run_ids)
    rows = await batch.fetch(
        "purgeable", batch.working_set.now - command.older_than, states, command.limit, only
    )
    if not rows:
        return c.Purged(0)
    removed = batch.working_set.purged(map(tuple, rows))
    for statement in ("purge_effects", "purge_attempts", "purge_marks", "purge_runs"):
        await batch.write(statement, removed.runs)
    if removed.keys:
        await batch.write("purge_keys", *zip(*sorted(removed.keys), strict=True))
    await batch.load_keys(removed.keys_to_load)
    return c.Purged(len(removed.runs))


# --- Applies a batch of commands in one PostgreSQL transaction ----------------------------------------------


class SessionLostError(Exception):
    """An effect can't start while this process's liveness session reconnects. Nothing was written."""


def is_start(command: c.Command) -> bool:
    return isinstance(command, c.StartEffect)


@dataclass(slots=True)
class SetAside:
    """The work to skip in the current try of a batch."""

    runs: frozenset[str] = frozenset()
    """Runs whose rows are locked by another transaction."""
    starts: bool = False
    """Whether to skip starting effects, because this process's liveness session is reconnecting."""
    claims: bool = False
    """Whether to skip claims while the session reconnects, leaving the runs to connected workers."""
    apart: bool = False
    """Whether to claim runs one at a time, because the database refused to store one run's row."""

    def takes(self, command: c.Command) -> bool:
        if self.starts and is_start(command):
            return True
        return not isinstance(command, c.Renew) and not self.runs.isdisjoint(needs((command,)).runs)

    def without_blocked(self, command: c.Renew) -> c.Renew:
        return replace(command, fences=tuple(f for f in command.fences if f.run_id not in self.runs))


async def apply_batch(
    batch: Batch, commands: Sequence[c.Command], aside: SetAside, *, verify_dead: bool
) -> list[c.Outcome]:
    """Apply the commands in order. Raise BlockedError if another transaction locks a run they need."""
    doing = [None if aside.takes(command) else _trimmed(command, aside) for command in commands]
    present = [command for command in doing if command is not None]
    await batch.lock_limits(limited_names(present))
    alive = await _alive(batch, present) if verify_dead else frozenset[str]()
    await batch.lock_marks({run_id for command in present if (run_id := _marked(command))})
    await batch.load(needs(present))
    outcomes: list[c.Outcome] = []
    for command in doing:
        if command is None:
            outcomes.append(c.Refused(c.Refusal.BUSY))
        else:
            outcomes.append(await _perform(batch, _without_live_owners(command, alive), aside))
    await batch.flush()
    return [_complete(*pair, aside) for pair in zip(commands, outcomes, strict=True)]


def _marked(command: c.Command) -> str | None:
    """Return the id of the run that the command parks or sends a signal, question or answer to."""
    match command:
        case c.EndAttempt(wait=c.Wait()) | c.Ask():
            return command.fence.run_id
        case c.EndAttempt() if command.asks:
            return command.fence.run_id
        case c.Mark(fence=None) | c.AnswerQuestion():
            return command.run_id
        case _:
            return None


def _trimmed(command: c.Command, aside: SetAside) -> c.Command:
    return aside.without_blocked(command) if isinstance(command, c.Renew) else command


def _complete(command: c.Command, outcome: c.Outcome, aside: SetAside) -> c.Outcome:
    if isinstance(command, c.Renew) and isinstance(outcome, c.Renewed) and aside.runs:
        blocked = frozenset(fence.run_id for fence in command.fences) & aside.runs
        return replace(outcome, blocked=blocked)
    return outcome


async def _alive(batch: Batch, commands: Sequence[c.Command]) -> frozenset[str]:
    """Return the owners that the commands presume dead but that hold their liveness lock again.

    The remaining owners can't re-register until the transaction ends, so none revives during a takeover.
    """
    said: frozenset[str] = frozenset().union(*(getattr(command, "dead_owners", ()) for command in commands))
    return said - await batch.without_lock(said) if said else said


def _without_live_owners(command: c.Command, alive: frozenset[str]) -> c.Command:
    if alive and isinstance(command, (c.EndAttempt, c.SettleEffect, c.CancelRun, c.RetryRun)):
        return replace(command, dead_owners=command.dead_owners - alive)
    return command


async def _perform(batch: Batch, command: c.Command, aside: SetAside) -> c.Outcome:
    match command:
        case c.Claim() if aside.claims:
            return c.Claimed((), batch.working_set.now)
        case c.Claim():
            return await claim(batch, command, apart=aside.apart)
        case c.Purge():
            return await purge(batch, command)
        case c.DealPlaces():
            if interval := rate_limits.dealt_at(batch.working_set, command):
                await batch.write("deal_places", command.name, batch.working_set.now, interval)
                last = await batch.fetch("last_places", command.name)
                rate_limits.put_last_places(batch.working_set, command, last)
                batch.news = True
        case c.Subscribe():
            rows = {(s.event, s.task): row_mapping.subscription_insert(s) for s in command.subscriptions}
            await batch.write("remove_subscriptions", list(command.tasks))
            if rows:
                await batch.write_rows("save_subscription", list(rows.values()))
        case c.ReportWorker():
            for (beat_at,) in await batch.fetch("last_beat", command.owner):
                if beat_at > batch.working_set.now:
                    await batch.write("go_by_clock_set_back", batch.working_set.now, beat_at)
            row = (command.owner, command.worker, command.host, command.pid, command.concurrency)
            seen = (batch.working_set.now, command.claimed_at, list(command.tasks))
            await batch.write("save_worker", *row, *seen)
        case c.RemoveWorker():
            await batch.write("remove_worker", command.owner)
        case _:
            return execute(batch.working_set, command)
    return c.Done()
