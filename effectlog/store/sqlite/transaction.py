"""Applies a batch of commands in one SQLite transaction.

A batch loads rows, calls the rules and writes the changes back. All steps from ``BEGIN IMMEDIATE`` to
``COMMIT`` run in one call on the writer's thread, so a cancelled caller can't leave a transaction open.
"""

from __future__ import annotations

import contextlib
import json
import re
import sqlite3
from dataclasses import dataclass, field
from functools import cache
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from effectlog.clock import WALL_CLOCK
from effectlog.errors import ConfigurationError, StoreError, StoreTrouble
from effectlog.model import RunState
from effectlog.store import commands as c
from effectlog.store.caller_transactions import is_stale, no_transaction
from effectlog.store.rules import claims, rate_limits
from effectlog.store.rules import runs as run_rules
from effectlog.store.rules.execute import execute
from effectlog.store.rules.working_set import RowsNeeded, WorkingSet, mark_id, needs
from effectlog.store.sql import row_mapping
from effectlog.store.sql.row_mapping import (
    claimed_runs,
    note_awaited,
    summaries,
    waiting_for_others,
    whole_runs,
    with_marks,
)
from effectlog.store.sql.statements import statements
from effectlog.store.sqlite.connection import UNSTORABLE, translated
from effectlog.store.sqlite.file_guard import blocking_checkpoints

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from effectlog.clock import Clock
    from effectlog.store.rows import EffectRow, NewRun, RunRow, StoredRun, StoredSummary
    from effectlog.store.rules.working_set import EffectId
    from effectlog.store.sqlite.file_guard import FileGuard

R = TypeVar("R", "StoredRun", "StoredSummary")
T = TypeVar("T")

# --- Writes many rows with few SQL statements ---------------------------------------------------------------
# ``sqlite3`` releases the GIL at every statement step and then competes for it with threads that run user
# code. A hundred single-row statements therefore cost far more than one statement with a hundred rows.

_CHUNKS = (64, 32, 16, 8, 4, 2, 1)
"""Row counts per statement. There are few sizes, so that the prepared statements stay cached."""
_ROW = re.compile(r"VALUES (\((?:\?|, |[^()?])*\))")


def write_rows(connection: sqlite3.Connection, statement: str, rows: Sequence[tuple[Any, ...]]) -> None:
    """Execute the statement for all rows, repeating its ``VALUES (…)`` tuple to write them in chunks."""
    at = 0
    for size in _CHUNKS:
        while len(rows) - at >= size:
            connection.execute(_for_rows(statement, size), tuple(chain.from_iterable(rows[at : at + size])))
            at += size


@cache
def _for_rows(statement: str, rows: int) -> str:
    return _ROW.sub(lambda row: "VALUES " + ", ".join([row[1]] * rows), statement, count=1)


# --- Provides a context manager for SQLite savepoints -------------------------------------------------------


@contextlib.contextmanager
def savepoint(connection: sqlite3.Connection) -> Iterator[Callable[[], None]]:
    """Roll back the block's writes if it raises. Yield a function that rolls them back explicitly.

    The rollback is skipped if SQLite has aborted the whole transaction, for example on a full disk.
    """

    def undo() -> None:
        if connection.in_transaction:
            connection.execute("ROLLBACK TO effectlog")

    connection.execute("SAVEPOINT effectlog")
    try:
        yield undo
    except BaseException:
        undo()
        raise
    finally:
        if connection.in_transaction:
            connection.execute("RELEASE effectlog")


# --- Caches the rows of the runs that this process is executing between SQLite transactions -----------------
# With the cache, recording an effect needs a write but no read. Each write transaction checks
# ``data_version`` and clears the cache if another connection has committed. A failed transaction also clears
# the cache.


@dataclass(slots=True)
class _Live:
    run: RunRow
    effects: dict[str, EffectRow] = field(default_factory=dict)
    """All effects of the run. An effect that is missing here doesn't exist in the database either."""


class RunningRuns:
    """The writer connection's cache of running runs and their effects."""

    def __init__(self) -> None:
        self._runs: dict[str, _Live] = {}
        self._version: int | None = None

    def check(self, connection: sqlite3.Connection) -> None:
        """Clear the cache if another connection has committed. Call this inside the transaction."""
        (version,) = connection.execute("PRAGMA data_version").fetchone()
        if version != self._version:
            self._runs.clear()
            self._version = version

    def forget(self) -> None:
        """Clear the cache, which may contain changes that were never committed."""
        self._runs.clear()

    def fill(self, working_set: WorkingSet, wanted: RowsNeeded) -> None:
        """Add the cached rows to the working set, and remove them from ``wanted``."""
        known = [run_id for run_id in wanted.runs if run_id in self._runs]
        for run_id in known:
            working_set.runs[run_id] = self._runs[run_id].run
        wanted.runs.difference_update(known)
        for run_id, key in [wanted_id for wanted_id in wanted.effects if wanted_id[0] in self._runs]:
            effect = self._runs[run_id].effects.get(key)
            if effect is not None:
                working_set.effects[run_id, key] = effect
            wanted.effects.discard((run_id, key))
        for run_id in [run_id for run_id in wanted.unsettled_of if run_id in self._runs]:
            for key, effect in self._runs[run_id].effects.items():
                if effect.unsettled:
                    working_set.effects[run_id, key] = effect
            wanted.unsettled_of.discard(run_id)

    def claimed(self, runs: list[StoredRun]) -> None:
        """Cache newly claimed runs. The rows are copied, because the caller passes the originals on."""
        for run in runs:
            if run.damage is not None:
                continue
            effects = {effect.key: effect.copy() for effect in run.effects}
            self._runs[run.row.id] = _Live(run.row.copy(), effects)

    def written(self, working_set: WorkingSet) -> None:
        """Update the cache with the rows that a batch wrote."""
        for run_id, key in working_set.changed_effects:
            live = self._runs.get(run_id)
            if live is not None:
                live.effects[key] = working_set.effects[run_id, key]
        for run_id in working_set.changed_runs:
            if run_id in self._runs:
                self._runs[run_id].run = working_set.runs[run_id]
                if working_set.runs[run_id].state is not RunState.RUNNING:
                    del self._runs[run_id]

    def removed(self, run_ids: Iterable[str]) -> None:
        """Evict purged runs as a precaution, although a running run is never purged."""
        for run_id in run_ids:
            self._runs.pop(run_id, None)


# --- Applies a batch of commands in one SQLite transaction --------------------------------------------------

SQL = statements("sqlite")
_CLOCKS_DIFFER = 1.0
"""Tolerance in seconds between a run's age on the wall clock and its age on the boot clock."""


def apply_batch(
    connection: sqlite3.Connection,
    clock: Clock,
    live: RunningRuns,
    guard: FileGuard | None,
    commands: Sequence[c.Command],
) -> list[c.Outcome]:
    """Apply the commands atomically, in one durable transaction."""
    connection.execute("BEGIN IMMEDIATE")
    try:
        with blocking_checkpoints(guard):
            outcomes = perform(connection, clock, live, commands)
            connection.execute("COMMIT")
    except BaseException:
        live.forget()
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise
    return outcomes


def perform(
    connection: sqlite3.Connection, clock: Clock, live: RunningRuns, commands: Sequence[c.Command]
) -> list[c.Outcome]:
    """Perform the commands in the connection's open transaction."""
    live.check(connection)
    wanted = needs(commands)
    # Read the clocks after taking the write lock, so that waiting for the lock doesn't extend a lease.
    working_set = WorkingSet(now=clock.wall(), lease_now=clock.monotonic(), lease_clock=clock.identity)
    live.fill(working_set, wanted)
    _load(connection, working_set, wanted)
    outcomes = [_perform(connection, clock, working_set, live, command) for command in commands]
    _flush(connection, working_set, live)
    return outcomes


def _perform(
    connection: sqlite3.Connection,
    clock: Clock,
    working_set: WorkingSet,
    live: RunningRuns,
    command: c.Command,
) -> c.Outcome:
    match command:
        case c.Claim():
            return _claim(connection, working_set, live, command)
        case c.Purge():
            return _purge(connection, clock, working_set, live, command)
        case c.DealPlaces():
            if interval := rate_limits.dealt_at(working_set, command):
                wanted = {"name": command.name, "now": working_set.now, "interval": interval}
                connection.execute(SQL["deal_places"], wanted)
                last = connection.execute(SQL["last_places"], {"name": command.name}).fetchall()
                rate_limits.put_last_places(working_set, command, last)
        case c.Subscribe():
            rows = [row_mapping.subscription_insert(subscription) for subscription in command.subscriptions]
            connection.execute(SQL["remove_subscriptions"], (as_json(command.tasks),))
            _write(connection, "save_subscription", rows)
        case c.ReportWorker():
            beaten = connection.execute(SQL["last_beat"], (command.owner,)).fetchone()
            if beaten is not None and beaten[0] > working_set.now:
                connection.execute(SQL["go_by_clock_set_back"], {"now": working_set.now})
            row = (command.owner, command.worker, command.host, command.pid, command.concurrency)
            connection.execute(
                SQL["save_worker"], (*row, working_set.now, command.claimed_at, as_json(command.tasks))
            )
        case c.RemoveWorker():
            connection.execute(SQL["remove_worker"], (command.owner,))
        case _:
            return execute(working_set, command)
    return c.Done()


def _load(connection: sqlite3.Connection, working_set: WorkingSet, wanted: RowsNeeded) -> None:
    if wanted.runs:
        for run in row_mapping.readable(row_mapping.run_from, _rows(connection, "load_runs", wanted.runs)):
            working_set.runs[run.id] = run
    if wanted.effects:
        for row in _rows(connection, "load_effects", wanted.effects):
            working_set.effects[row[0], row[1]] = row_mapping.effect_from(row)
    unsettled_of = working_set.need_unsettled(wanted)
    if unsettled_of:
        rows = _rows(connection, "load_unsettled", unsettled_of)
        for effect in row_mapping.readable(row_mapping.effect_from, rows):
            working_set.effects.setdefault((effect.run_id, effect.key), effect)
    if wanted.marks:
        for row in _rows(connection, "load_awaited_marks", row_mapping.mark_ids(wanted.marks)):
            mark = row_mapping.mark_from(row)
            working_set.marks[mark_id(mark)] = mark
    if asked := working_set.asked():
        for row in _rows(connection, "load_questions", asked):
            mark = row_mapping.mark_from(row)
            working_set.marks[mark_id(mark)] = mark
    if wanted.ticks or wanted.schedules:
        for row in connection.execute(SQL["load_schedules"]).fetchall():
            working_set.schedules[row[0]] = row_mapping.schedule_from(row)
    if wanted.awaited_by or wanted.ends:
        _load_ends(connection, working_set, wanted)
    if wanted.limits:
        for row in _rows(connection, "load_limits", wanted.limits):
            working_set.limits[row[0]] = row_mapping.limit_from(row)
    if wanted.keys:
        for row in _rows(connection, "load_keys", wanted.keys):
            working_set.keys[row[0], row[1]] = row_mapping.key_from(row)


def _load_ends(connection: sqlite3.Connection, working_set: WorkingSet, wanted: RowsNeeded) -> None:
    """Load which runs each waiting run awaits, and whether the awaited runs have ended."""
    working_set.await_ends(_rows(connection, "load_waits", wanted.awaited_by) if wanted.awaited_by else ())
    asked = wanted.ends.union(*working_set.awaited_by.values())
    working_set.ends |= {row[0]: bool(row[1]) for row in _rows(connection, "load_whether_ended", asked)}


def _rows(connection: sqlite3.Connection, statement: str, wanted: Iterable[Any]) -> list[Any]:
    # Fetch all rows first: a statement left unfinished by an unreadable row would hold its snapshot open.
    return connection.execute(SQL[statement], (as_json(wanted),)).fetchall()


def _flush(connection: sqlite3.Connection, working_set: WorkingSet, live: RunningRuns) -> None:
    for statement, rows in working_set.pending():
        if statement == "save_effect":
            _write_effects(connection, working_set.changed_effects, rows)
        else:
            _write(connection, statement, list(map(_COLUMNS[statement], rows)))
    _write(connection, "note_decider", working_set.noted_deciders())
    _note_ends(connection, working_set.just_ended())
    live.written(working_set)
    working_set.clear_changes()


def _note_ends(connection: sqlite3.Connection, run_ids: Iterable[str]) -> None:
    """Delete these ended runs' own waits, and flag the runs that await them for another check."""
    ended = [(run_id,) for run_id in run_ids]
    _write(connection, "forget_waits", ended)
    _write(connection, "note_end", ended)


def _new_run(run: NewRun) -> row_mapping.Columns:
    return (*row_mapping.run_insert(run), run.waits_since)


def _changed_run(run: RunRow) -> row_mapping.Columns:
    return (*row_mapping.run_update(run), run.waits_since)


_COLUMNS: Mapping[str, Callable[[Any], row_mapping.Columns]] = {
    "insert_key": row_mapping.key_insert,
    "insert_run": _new_run,
    "insert_attempt": row_mapping.attempt_insert,
    "insert_mark": row_mapping.mark_columns,
    "remove_mark": row_mapping.mark_id_columns,
    "forget_waits": tuple,
    "insert_wait": tuple,
    "note_look": tuple,
    "note_trace": row_mapping.trace_update,
    "end_attempt": row_mapping.attempt_end,
    "update_run": _changed_run,
    "remove_schedule": lambda task: (task,),
    "insert_schedule": row_mapping.schedule_columns,
    "update_schedule": row_mapping.schedule_columns,
    "save_limit": row_mapping.limit_columns,
    "remove_limit": lambda name: (name,),
    "use_migration": lambda name: (name,),
}


def _write_effects(
    connection: sqlite3.Connection, only_completed: Mapping[EffectId, bool], effects: Iterable[EffectRow]
) -> None:
    """Write the effects. For a start or a completion, write only the columns that can have changed."""
    begun, completed, other = [], [], []
    for effect in effects:
        if effect.version == 1:
            begun.append(row_mapping.effect_insert(effect))
        elif only_completed[effect.run_id, effect.key]:
            completed.append(row_mapping.effect_completion(effect))
        else:
            other.append(row_mapping.effect_columns(effect))
    _write(connection, "insert_effect", begun)
    _write(connection, "complete_effect", completed)
    _write(connection, "save_effect", other)


def _write(connection: sqlite3.Connection, name: str, rows: Sequence[row_mapping.Columns]) -> None:
    write_rows(connection, SQL[name], rows)


def _claim(
    connection: sqlite3.Connection, working_set: WorkingSet, live: RunningRuns, command: c.Claim
) -> c.Outcome:
    # The queries below must see the changes made by earlier commands in the batch.
    _flush(connection, working_set, live)
    found = _candidates(connection, working_set, command)
    try:
        with savepoint(connection):
            stored = _take(connection, working_set, live, command, found)
    except UNSTORABLE:
        stored = _take_individually(connection, working_set, live, command, found)
    live.claimed(stored)
    return c.Claimed(tuple(stored), working_set.now)


def _take(
    connection: sqlite3.Connection,
    working_set: WorkingSet,
    live: RunningRuns,
    command: c.Claim,
    found: list[str],
) -> list[StoredRun]:
    _load(connection, working_set, RowsNeeded(runs=set(found) - set(working_set.runs)))
    if len(begun := claims.with_history(working_set, found)) > 1:
        found = claims.readable_at_once(found, dict(_rows(connection, "count_records", begun)))
    claimed = run_rules.claim(working_set, command, found)
    first = [attempt for attempt in working_set.begun if attempt.number == 1]
    _flush(connection, working_set, live)
    payloads = _rows(connection, "load_payloads", [run.id for run in claimed]) if claimed else []
    # Before its first attempt, a run has no history to load except signals.
    again = [run.id for run in claimed if run.attempt > 1]
    history = [_rows(connection, part, again) if again else [] for part in ("load_attempts", "load_journal")]
    marked = with_marks(payloads)
    history.append(_rows(connection, "load_marks", marked) if marked else [])
    return claimed_runs(claimed, first, payloads, *history)


def _take_individually(
    connection: sqlite3.Connection,
    working_set: WorkingSet,
    live: RunningRuns,
    command: c.Claim,
    found: list[str],
) -> list[StoredRun]:
    """Claim the runs one at a time, so that a row that violates a constraint fails only its own run."""
    claims.forget_claim(working_set, found)
    live.forget()
    stored: list[StoredRun] = []
    for run_id in found:
        try:
            with savepoint(connection):
                stored += _take(connection, working_set, live, command, [run_id])
        except UNSTORABLE as error:
            reason = claims.give_up_damaged(working_set, run_id, error)
            connection.execute(SQL["fail_damaged"], (working_set.now, reason, run_id))
            _note_ends(connection, [run_id])
    return stored


def _candidates(connection: sqlite3.Connection, working_set: WorkingSet, command: c.Claim) -> list[str]:
    search = claims.candidates(command)
    try:
        question = next(search)
        while True:
            question = search.send(_run_claim_query(connection, working_set.now, question))
    except StopIteration as done:
        found: list[str] = done.value
        return found


def _run_claim_query(
    connection: sqlite3.Connection, now: float, question: claims.Question
) -> list[claims.Row]:
    names = as_json(question.names)
    match question:
        case claims.CountRunning():
            rows = connection.execute(SQL["count_running"], (names,))
        case claims.BusyKey():
            rows = connection.execute(SQL["busy_key"], {"tasks": names, "run_id": question.run_id})
        case claims.FindDue():
            wanted = {"tasks": names, "now": now, "limit": question.limit}
            found = connection.execute(SQL["claimable"], wanted).fetchall()
            if question.suspects:
                found += connection.execute(SQL["claimable_suspect"], wanted | {"limit": 1}).fetchall()
            return found
        case claims.FindDueKeyed():
            keyed = {"tasks": names, "now": now, "limit": question.limit, "suspects": question.suspects}
            rows = connection.execute(SQL["claimable_keyed"], keyed)
    return rows.fetchall()


def _purge(
    connection: sqlite3.Connection,
    clock: Clock,
    working_set: WorkingSet,
    live: RunningRuns,
    command: c.Purge,
) -> c.Outcome:
    _flush(connection, working_set, live)
    wanted = {
        "ended_by": working_set.now - command.older_than,
        "states": as_json(state.value for state in command.states),
        "limit": command.limit,
        "only": None if command.run_ids is None else as_json(command.run_ids),
        "booted": None if clock.identity == WALL_CLOCK else clock.identity,
        "ended_by_boot": clock.boot() - command.older_than + _CLOCKS_DIFFER,
    }
    removed = working_set.purged(connection.execute(SQL["purgeable"], wanted).fetchall())
    ids = as_json(removed.runs)
    for statement in ("purge_effects", "purge_attempts", "purge_marks", "purge_runs"):
        connection.execute(SQL[statement], (ids,))
    connection.execute(SQL["purge_keys"], (as_json(removed.keys),))
    live.removed(removed.runs)
    _load(connection, working_set, RowsNeeded(keys=removed.keys_to_load))
    return c.Purged(len(removed.runs))


def load_runs(connection: sqlite3.Connection, run_ids: Sequence[str]) -> list[StoredRun]:
    """Load runs with their full history, in the order of ``run_ids``. Skip unknown ids."""
    if not run_ids:
        return []
    parts = ("load_runs", "load_payloads", "load_attempts", "load_journal", "load_marks")
    return _with_awaited(
        connection, whole_runs(run_ids, *(_rows(connection, part, run_ids) for part in parts))
    )


def load_summaries(connection: sqlite3.Connection, run_ids: Sequence[str]) -> list[StoredSummary]:
    """Load run summaries in the order of ``run_ids``. Skip unknown ids."""
    if not run_ids:
        return []
    rows, unsettled = (_rows(connection, part, run_ids) for part in ("load_summaries", "list_unsettled"))
    return _with_awaited(connection, summaries(run_ids, rows, unsettled))


def _with_awaited(connection: sqlite3.Connection, runs: list[R]) -> list[R]:
    if waiting := waiting_for_others(runs):
        note_awaited(runs, _rows(connection, "load_waits", waiting))
    return runs


def as_json(values: Iterable[Any]) -> str:
    """Encode the values as a JSON array, which ``json_each`` takes as a single SQL parameter."""
    return json.dumps(list(values))


# --- Applies commands in a caller's SQLite transaction, and opens transactions for effects ------------------
# On the caller's connection, the store never commits, and rolls back only to its own savepoint. The commands
# are stored if and only if the caller's transaction commits.


def apply(
    connection: sqlite3.Connection, path: str, clock: Clock, commands: Sequence[c.Command]
) -> list[c.Outcome]:
    """Apply the commands in the open transaction. Undo all of them if any outcome is refused or late."""
    factories = connection.row_factory, connection.text_factory
    connection.row_factory, connection.text_factory = None, str
    try:
        _check(connection, path)
        with savepoint(connection) as undo:
            outcomes = perform(connection, clock, RunningRuns(), commands)
            if any(map(is_stale, outcomes)):
                undo()
            return outcomes
    finally:
        connection.row_factory, connection.text_factory = factories


def _check(connection: sqlite3.Connection, path: str) -> None:
    file = next(row[2] for row in connection.execute("PRAGMA database_list") if row[1] == "main")
    if not file or path == ":memory:" or not Path(file).samefile(path):
        raise ConfigurationError(
            f"the connection is to {file or ':memory:'} and the store is {path}; to commit your writes "
            "together with effectlog's, use a connection to the store's own file"
        )
    if connection.in_transaction:
        return
    if connection.isolation_level is None or getattr(connection, "autocommit", -1) is True:
        raise no_transaction()
    # The driver would begin a transaction at the first write anyway, and a write follows.
    connection.execute("BEGIN IMMEDIATE")


async def on_its_thread(connection: Any, function: Callable[..., T], *args: Any) -> T:
    """Call ``function`` on an aiosqlite connection's thread, passing the underlying sqlite3 connection.

    aiosqlite has no public way to run a function, but it calls a cursor's row factory on its thread. The
    factory runs after the last row was read, so no statement is still open at that point.
    """
    cursor = await connection.execute("SELECT 1")
    cursor.row_factory = lambda used, _: function(used.connection, *args)
    result: T = await cursor.fetchone()
    return result


class OpenTransaction:
    """A transaction for an effect's own writes, rolled back unless ``commit`` is called."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self.connection = connection

    @property
    def is_open(self) -> bool:
        return self.connection.in_transaction

    def commit(self) -> None:
        """Commit. Raise StoreError (``OUTCOME_UNKNOWN``) if the write may or may not have reached disk."""
        self.connection.set_authorizer(None)
        try:
            self.connection.execute("COMMIT")
        except sqlite3.IntegrityError:
            raise  # A deferred constraint failed, so nothing was committed.
        except sqlite3.Error as error:
            raise StoreError(
                f"the commit of an effect's transaction failed: {error}",
                transient=True,
                reason=StoreTrouble.OUTCOME_UNKNOWN,
            ) from error


@contextlib.contextmanager
def transaction(connect: Callable[[], sqlite3.Connection]) -> Iterator[OpenTransaction]:
    """Open a new connection with the store's durability settings, and take the file's write lock."""
    connection = connect()
    try:
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute("PRAGMA fullfsync = ON")
        connection.execute("PRAGMA foreign_keys = ON")
        # Lock now: a transaction that starts by reading can't write after another connection has written.
        connection.execute("BEGIN IMMEDIATE")
        connection.set_authorizer(_keep_open)
        yield OpenTransaction(connection)
    finally:
        connection.close()  # Closing rolls back any uncommitted writes.


@contextlib.contextmanager
def explained(name: str) -> Iterator[None]:
    """Translate two kinds of SQLite error raised by an effect function's statements.

    An unwritable file raises the same StoreError as for the store's own writes. A statement denied by
    ``_keep_open`` raises ConfigurationError with advice, because SQLite says only "not authorized".
    """
    try:
        yield
    except sqlite3.DatabaseError as error:
        trouble = translated(error, name)
        if trouble.reason is StoreTrouble.TAKES_NO_WRITES:
            raise trouble from error
        if getattr(error, "sqlite_errorcode", 0) != sqlite3.SQLITE_AUTH:
            raise
        raise ConfigurationError(
            "a transactional effect can't commit, roll back or begin by itself: its writes are committed "
            "with its journal record when the function returns, and rolled back when it raises; remove "
            "that call"
        ) from error


def _keep_open(action: int, *_: Any) -> int:
    """Deny transaction control except savepoints, so that an effect commits only with its record."""
    return sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_TRANSACTION else sqlite3.SQLITE_OK
