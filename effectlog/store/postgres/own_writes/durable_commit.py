"""Commits a PostgreSQL transaction and establishes its outcome, despite lost connections."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import random
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import asyncpg  # type: ignore[import-untyped]

from effectlog.errors import StoreError, StoreTrouble
from effectlog.store import commands as c
from effectlog.store.postgres.connection import (
    APPLICATION,
    EFFECT_APPLICATION,
    Connection,
    Querying,
    abandon,
    filled,
)
from effectlog.store.postgres.driver_errors import (
    DIVISION_BY_ZERO,
    LOCK_TIMEOUT,
    LostRaceError,
    is_conflict,
    is_lost,
    sqlstate,
)
from effectlog.store.postgres.pool import Pool
from effectlog.store.postgres.standby import has_standby, noticed

logger = logging.getLogger("effectlog")

# --- Transactions and retries -------------------------------------------------------------------------------
# Just before COMMIT, each write transaction increments a counter in a *writer* row that it alone is using. If
# the response to COMMIT is lost, the counter shows whether the transaction committed. Checking the counter
# also advances it, so a delayed COMMIT can't succeed afterwards. Work is retried only when the previous try
# is known not to have committed.

FIND_OUT = 60.0
"""Seconds to keep checking whether a commit succeeded before reporting its outcome as unknown."""
_FIRST_PAUSE, _LONGEST_PAUSE = 0.005, 0.5
COMMITS_PER_ROW = 200
"""A writer's row is then replaced, because under an old snapshot each commit reads all its versions."""
_LONG_AGO = 30 * 86400.0


@dataclass(slots=True)
class Writer:
    """A counter row that each commit increments, used to check commits whose response was lost."""

    id: int = field(default_factory=lambda: secrets.randbits(62))
    batch: int = 0
    backend: int = 0
    """The backend pid of this writer's latest transaction."""


@dataclass(slots=True)
class TransactionState:
    """The state that a unit of work reports back during one try."""

    wrote: bool = False
    """Whether a durable commit is needed, because the work wrote data or read data that must be durable."""


type Unit[T] = Callable[[Connection, TransactionState], Awaitable[T]]
type Read[T] = Callable[[Connection], Awaitable[T]]


class Transactions:
    """Runs units of work, each in a transaction of its own."""

    def __init__(self, sql: Mapping[str, str], name: str) -> None:
        self._sql = sql
        self._name = name
        self.begin = sql["begin"]
        self.pooled = False
        self.orphans: set[int] = set()
        """The pids of backends that may still be running a transaction that this process abandoned."""
        self._writers: list[Writer] = []

    async def open(self, connection: Connection) -> None:
        """End the checks' transaction, add a writer, and delete old rows of processes that never closed."""
        writer = Writer(batch=1)
        old = ["remove_old_writers"] if self.pooled else ["remove_old_writers", "remove_old_owners"]
        steps = [filled(self._sql[name], _LONG_AGO) for name in old]
        steps.append(filled(self._sql["replace_writer"], writer.id, writer.id))
        try:
            await connection.execute(";".join(["ROLLBACK", self.begin, *steps, "COMMIT"]))
            self.return_writer(writer)
        except asyncpg.DiskFullError, asyncpg.LockNotAvailableError, asyncpg.DeadlockDetectedError:
            await connection.execute("ROLLBACK")  # The first commit adds a writer, and a later open tidies.

    async def replace_if_worn(self, connection: Querying, writer: Writer) -> None:
        """Give the writer a new row between two commits. A late COMMIT fails without the old row too."""
        if writer.batch >= COMMITS_PER_ROW:
            old, new = writer.id, Writer().id
            writer.id, writer.batch = Writer().id, 0  # If the response is lost, neither row can be trusted.
            await connection.fetch(self._sql["replace_writer"], old, new)
            writer.id, writer.batch = new, 1

    def take_writer(self) -> Writer:
        """Borrow a writer that no other transaction is using. Thread-safe."""
        try:
            return self._writers.pop()
        except IndexError:
            return Writer()

    def return_writer(self, writer: Writer) -> None:
        self._writers.append(writer)

    async def read[T](
        self, pool: Pool, work: Read[T], *, limit: float | None = None, bare: bool = False
    ) -> T:
        """Run read-only ``work`` in one snapshot, with the same retries as ``run``."""
        return await self._again(pool, lambda: self._read(pool, work, limit, bare=bare))

    async def fetch(self, pool: Pool, statement: str, *args: Any) -> list[Any]:
        """Return the rows of one read-only statement, given by name or as SQL."""
        query = self._sql.get(statement, statement)
        return await self.read(pool, lambda lent: lent.fetch(query, *args), bare=not self.pooled)

    async def run[T](self, pool: Pool, work: Unit[T], *, limit: float | None = None) -> T:
        """Run ``work`` in a transaction of at most ``limit`` seconds, and commit it durably.

        Raises StoreError or the driver's error after retrying for ``pool.patience`` seconds.
        """
        return await self._again(pool, lambda: self._write(pool, work, limit))

    async def _again[T](self, pool: Pool, once: Callable[[], Awaitable[T]]) -> T:
        deadline = time.monotonic() + pool.patience
        pause = _FIRST_PAUSE
        for tries in itertools.count(1):
            try:
                return await once()
            except Exception as error:
                # Try at least twice: a dead connection can use up the timeout when a new one would work.
                late = tries > 1 and time.monotonic() + pause > deadline
                if late or not (is_conflict(error) or is_lost(error)):
                    raise
            await asyncio.sleep(pause * random.uniform(0.5, 1.5))  # noqa: S311 - only jitter
            pause = min(pause * 2, _LONGEST_PAUSE)
        raise AssertionError  # The loop always returns or raises.

    async def _read[T](self, pool: Pool, work: Read[T], limit: float | None, *, bare: bool) -> T:
        async with pool.lend(limit=limit) as connection:
            if bare:  # A single statement has its own snapshot, and takes one round trip instead of three.
                return await work(connection)
            await connection.execute(self._sql["begin_read"])
            try:
                return await work(connection)
            finally:
                await _end(connection, "COMMIT")  # A rollback would discard a notification.

    async def _write[T](self, pool: Pool, work: Unit[T], limit: float | None) -> T:
        writer = self.take_writer()
        try:
            async with pool.lend(limit=limit) as connection:
                await self._end_orphans(connection)
                await self.replace_if_worn(connection, writer)
                result, lost = await self._transact(connection, writer, work)
            if lost is not None and not await self.has_landed(pool, writer, lost):
                raise lost
        finally:
            self.return_writer(writer)
        return result

    async def run_at_once(self, pool: Pool, statement: str, args: Sequence[Any]) -> bool:
        """Run one statement in autocommit mode. Return False if it stored nothing, for any reason.

        The statement takes the writer's id and next counter value first, and returns whether it succeeded.
        """
        writer = self.take_writer()
        stored, lost = False, None
        try:
            if self.pooled or writer.batch == 0:  # Prepared statements and a writer row are required.
                return False
            async with pool.lend() as connection:
                await self._end_orphans(connection)
                await self.replace_if_worn(connection, writer)
                writer.backend = connection.get_server_pid()
                stored, lost = await _send(connection, statement, writer.id, writer.batch + 1, *args)
            if lost is not None:
                stored = await self.has_landed(pool, writer, lost)
            elif stored:
                writer.batch += 1
        except Exception as error:
            if is_lost(error) and not stored:
                return False
            raise
        finally:
            self.return_writer(writer)
        return stored

    async def _transact[T](
        self, connection: Connection, writer: Writer, work: Unit[T]
    ) -> tuple[T, Exception | None]:
        """Run and commit the work. Return its result, plus the error if the commit's outcome is unknown."""
        writer.backend = connection.get_server_pid()
        try:
            await connection.execute(self.begin)
            state = TransactionState()
            result = await work(connection, state)
            if not state.wrote:
                await connection.execute("ROLLBACK")
                return result, None
            if writer.batch == 0:
                await connection.execute(self._sql["add_writer"], writer.id)
        except BaseException as error:
            if is_lost(error):
                self.orphans.add(writer.backend)
            await _end(connection, "ROLLBACK")
            raise
        return result, await self._commit(connection, writer)

    async def _end_orphans(self, connection: Connection) -> None:
        """Terminate this process's abandoned transactions, which hold locks until the server notices."""
        while self.orphans and not self.pooled:
            backend = self.orphans.pop()
            if backend != connection.get_server_pid():
                await connection.fetch(self._sql["end_backend"], backend, APPLICATION)

    async def _commit(self, connection: Connection, writer: Writer) -> Exception | None:
        statement = self._sql["commit"].format(writer=writer.id, batch=writer.batch + 1)
        try:
            with noticed(connection) as cancelled:
                await connection.execute(statement)
        except Exception as error:
            if is_lost(error):
                abandon(connection)
                return error
            await _end(connection, "ROLLBACK")
            if sqlstate(error) == DIVISION_BY_ZERO:
                # Nothing was committed, because a cleanup deleted the writer row. Retry with a new row.
                writer.id, writer.batch = Writer().id, 0
                raise LostRaceError("this writer's row was removed") from error
            raise
        if cancelled:
            return cancelled[0]
        writer.batch += 1
        return None

    async def has_landed(self, pool: Pool, writer: Writer, lost: Exception) -> bool:
        """Whether the commit that ``lost`` interrupted succeeded. Raise StoreError if that stays unknown."""
        batch = writer.batch + 1
        waits = False
        deadline = time.monotonic() + FIND_OUT
        pause = _FIRST_PAUSE
        while time.monotonic() < deadline:
            try:
                async with pool.lend() as connection:
                    if waits and not self.pooled:
                        with contextlib.suppress(asyncpg.PostgresError):  # The role may lack the privilege.
                            end = self._sql["end_silent_backend"]
                            await connection.fetch(end, writer.backend, APPLICATION)
                    landed = await self._check_committed(connection, writer.id, batch)
            except Exception as error:  # After any error the outcome is still unknown, so retry.
                waits = sqlstate(error) == LOCK_TIMEOUT
                await asyncio.sleep(pause)
                pause = min(pause * 2, _LONGEST_PAUSE)
                continue
            if landed:
                writer.batch = batch
                return True
            writer.batch = batch + 1
            self.orphans.add(writer.backend)  # The backend can no longer commit, so ending it is safe.
            return False
        writer.id, writer.batch = Writer().id, 0
        since = (
            "the server is still committing; if it waits for a synchronous standby, bring the standby back"
        )
        if not waits:
            since = "the server has been unreachable since then: check when it is back"
        raise StoreError(
            f"{self._name}: a commit was not confirmed in time, and after {FIND_OUT:g} s of checking it is "
            f"not known whether the records were stored; {since}",
            transient=False,
            reason=StoreTrouble.OUTCOME_UNKNOWN,
        ) from lost

    async def _check_committed(self, connection: Connection, writer_id: int, batch: int) -> bool:
        """Return whether the batch committed. If it didn't, prevent it from committing later."""
        await connection.execute(self.begin)
        try:
            given_up = await connection.fetchval(self._sql["give_up_batch"], writer_id, batch)
            number = await connection.fetchval(self._sql["read_batch"], writer_id)
            with noticed(connection) as cancelled:
                await connection.execute("COMMIT")
            if cancelled:
                raise cancelled[0]
        except BaseException:
            await _end(connection, "ROLLBACK")
            raise
        return given_up is None and number == batch

    async def close(self, pool: Pool) -> None:
        """Delete this process's writer rows, if the server is reachable."""
        if any(writer.batch for writer in self._writers):
            with contextlib.suppress(Exception):
                async with pool.lend() as connection:
                    await self.remove_writers(connection)
        self._writers.clear()

    async def remove_writers(self, connection: Querying) -> None:
        while self._writers:
            if (writer := self.take_writer()).batch:
                await connection.fetch(self._sql["remove_writer"], writer.id)


async def _send(connection: Connection, statement: str, *args: Any) -> tuple[bool, Exception | None]:
    """Return whether the statement may have stored its rows, plus the error if that is uncertain."""
    try:
        with noticed(connection) as cancelled:
            stored = bool(await connection.fetchval(statement, *args))
        return stored, next(iter(cancelled), None)
    except Exception as error:
        if not is_lost(error):
            return False, None
        abandon(connection)
        return True, error


async def _end(connection: Connection, how: str) -> None:
    """End the transaction, and close the connection if that fails."""
    try:
        await connection.execute(how)
    except Exception:
        abandon(connection)


# --- Confirming reads ---------------------------------------------------------------------------------------
# If a restart or a terminated session interrupts a commit's wait for the standby, the data may exist only on
# the primary, and a failover would lose it. Reads never wait for the standby, so the store commits a small
# write. When that commit returns, all earlier WAL records have been replicated too.


def reports_stored_state(outcome: c.Outcome) -> bool:
    """Whether the outcome reports stored state to the caller, even if its command wrote nothing."""
    if isinstance(outcome, c.Refused):
        return outcome.reason is not c.Refusal.BUSY
    return isinstance(outcome, c.Created | c.EffectStored | c.RunMoved)


class Confirmation:
    """Waits until data that was read is durable on the standby. Concurrent callers share one commit."""

    def __init__(self, commits: Transactions, pool: Pool, sql: Mapping[str, str], name: str) -> None:
        self._commits = commits
        self._pool = pool
        self._sql = sql
        self._name = name
        self._next: asyncio.Task[None] | None = None
        """The next confirmation commit. It hasn't started yet, so it will cover every read so far."""
        self._present: asyncio.Task[None] | None = None

    async def confirm(self) -> None:
        """Wait until all currently visible data is durable. Raises StoreError or the driver's error."""
        if self._next is None:
            self._next = asyncio.ensure_future(self._round(self._present))
            self._next.add_done_callback(_retrieve_exception)
        await asyncio.shield(self._next)

    async def _round(self, before: asyncio.Task[None] | None) -> None:
        if before is not None:
            await asyncio.wait({before})
        self._present, self._next = self._next, None
        try:
            await self._commits.run(self._pool, self._commit_where_needed)
        except StoreError as error:
            if error.reason is not StoreTrouble.OUTCOME_UNKNOWN:
                raise
            raise StoreError(
                f"{self._name}: the data just read may exist only on the primary, because its synchronous "
                "standby has confirmed no commit for a while; effectlog will check again",
                transient=True,
            ) from error

    async def _commit_where_needed(self, connection: Connection, state: TransactionState) -> None:
        state.wrote = await has_standby(connection, self._sql)


def _retrieve_exception(task: asyncio.Task[None]) -> None:
    """Mark the task's exception as retrieved, in case all callers were cancelled."""
    if not task.cancelled():
        task.exception()


# --- Stalled transactions -----------------------------------------------------------------------------------
# A transaction is terminated only if it belongs to effectlog under the same role, may be blocking other work,
# and has been waiting for its client for a while. Its process loses only one try: the transaction is rolled
# back and retried on another connection. Other applications' sessions are reported, never terminated.

KEEPS_A_RUN = 0.25
"""Seconds that a transaction may sit idle while it locks a needed run before it can be terminated."""
KEEPS_OTHERS = 1.0
"""Idle seconds allowed for a merely suspected blocker; longer, so slow processes don't abort each other."""
_NOT_READING = 10.0
"""Extra seconds allowed while the server waits for the client to read a response, for slow networks."""


class Stalled:
    """Finds and terminates stalled transactions."""

    def __init__(self, commits: Transactions) -> None:
        self._commits = commits
        self._next_look = 0.0

    @property
    def search_due(self) -> bool:
        """Whether ``end_blockers`` would search now."""
        return time.monotonic() >= self._next_look

    async def end_holders(self, pool: Pool, run_ids: Iterable[str]) -> bool:
        """Terminate the stalled transactions that lock these runs. Return whether there were any."""
        return await self._end(pool, KEEPS_A_RUN, [APPLICATION, EFFECT_APPLICATION], sorted(run_ids))

    async def end_blockers(self, pool: Pool) -> bool:
        """Terminate stalled transactions that may block a claim, a concurrency limit or a run key.

        The search is throttled. Effects' own transactions are exempt, because they may wait for user code.
        """
        if not self.search_due:
            return False
        self._next_look = time.monotonic() + KEEPS_OTHERS / 4
        return await self._end(pool, KEEPS_OTHERS, [APPLICATION], None)

    async def waits_for_standby(self, pool: Pool) -> bool:
        """Whether a commit on this database waits for a synchronous standby, as far as this role can see."""
        try:
            return bool((await self._commits.fetch(pool, "count_standby_waits"))[0][0])
        except Exception as error:
            logger.debug("effectlog: can't check for commits awaiting a standby: %s", type(error).__name__)
            return False

    async def _end(self, pool: Pool, seconds: float, names: list[str], runs: list[str] | None) -> bool:
        """Terminate matching transactions. If the query fails or is unsupported, rely on server timeouts."""
        try:
            rows = await self._commits.fetch(pool, "end_stalled", names, seconds, _NOT_READING, runs)
            ended: int = sum(row[0] for row in rows)
        except Exception as error:
            logger.debug("effectlog: can't check for stalled transactions: %s", type(error).__name__)
            return False
        if ended:
            logger.info("effectlog: ended %d transaction(s) whose process had stalled", ended)
        return ended > 0
