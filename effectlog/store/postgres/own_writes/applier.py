"""Applies batches on PostgreSQL despite locked rows or a lost liveness session.

``Applier`` chooses a batch's connection and timeout, and terminates stalled transactions that block it. It
skips blocked commands so that the rest can proceed. Heartbeats never queue behind other batches.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence

from effectlog.errors import StoreError, StoreTrouble
from effectlog.store import commands as c
from effectlog.store.postgres.batch import (
    Batch,
    BlockedError,
    SessionLostError,
    SetAside,
    apply_batch,
    is_start,
    news_of,
)
from effectlog.store.postgres.connection import Connection
from effectlog.store.postgres.driver_errors import LOCK_TIMEOUT, is_unstorable, sqlstate
from effectlog.store.postgres.liveness import PostgresLiveness
from effectlog.store.postgres.news import ANYTHING, Announcer, News
from effectlog.store.postgres.own_writes.durable_commit import (
    Stalled,
    Transactions,
    TransactionState,
    reports_stored_state,
)
from effectlog.store.postgres.own_writes.optimistic_commit import Decided, KnownRuns
from effectlog.store.postgres.pool import Pool
from effectlog.store.postgres.server_clock import ServerClock
from effectlog.store.postgres.standby import has_standby
from effectlog.store.working_set import WorkingSet

_ROWS_PER_SECOND = 1000.0
_QUICK_TRIES = (0.002, 0.005, 0.01, 0.02)
_UNTIL_ENDED = (0.01,) * 30
"""Pauses in seconds that give the server time to roll back a terminated transaction."""
_BLOCKED_FOR = 0.3
"""Seconds to wait when locked runs block a whole batch. Kept short, because later batches wait too."""
_UP_WITHIN = 0.5
_LOCKED_FOR = 2.0
"""Seconds to wait for another transaction's lock on a concurrency limit or a run key."""


class Applier:
    """Applies batches. Heartbeat-only batches use the ``beats`` pool, and all others use ``users``."""

    def __init__(
        self,
        commits: Transactions,
        users: Pool,
        beats: Pool,
        liveness: PostgresLiveness,
        sql: Mapping[str, str],
        schema: str,
        name: str,
        clock: ServerClock,
        announcer: Announcer,
    ) -> None:
        """``clock`` receives the server's time."""
        self._commits = commits
        self._users = users
        self._beats = beats
        self._liveness = liveness
        self._sql = sql
        self._schema = schema
        self._name = name
        self._clock = clock
        self.known = KnownRuns(clock.wall)
        self._announcer = announcer
        self._stalled = Stalled(commits)

    async def apply(self, commands: Sequence[c.Command]) -> list[c.Outcome]:  # noqa: C901, PLR0912
        outcomes = await self._apply_known(commands)
        if outcomes is not None:
            return outcomes
        beats = all(isinstance(command, (c.Renew, c.ReportWorker)) for command in commands)
        pool = self._beats if beats else self._users
        aside = SetAside()
        begun = time.monotonic()
        pauses, endings = iter(_QUICK_TRIES), iter(_UNTIL_ENDED)
        while True:
            if commands and all(map(aside.takes, commands)):
                await self._wait_for(aside, time.monotonic() - begun)
                continue
            try:
                outcomes = await self._apply_once(pool, commands, aside)
            except SessionLostError:
                aside.starts = not await self._up_again()
            except BlockedError as blocked:
                pause = next(pauses, None)
                if pause is None and await self._stalled.end_holders(pool, blocked.run_ids):
                    pause = next(endings, None)
                if pause is None:
                    aside.runs |= blocked.run_ids
                else:
                    await asyncio.sleep(pause)
            except Exception as error:
                if sqlstate(error) == LOCK_TIMEOUT and time.monotonic() - begun < _LOCKED_FOR:
                    await self._stalled.end_blockers(pool)
                elif is_unstorable(error) and not aside.apart and _claims(commands):
                    aside.apart = True
                elif sqlstate(error) == LOCK_TIMEOUT and await self._stalled.waits_for_standby(pool):
                    raise self._standby_error("a resource that this write needs") from error
                else:
                    raise
            else:
                if self.may_have_skipped(outcomes):
                    await self.free_skipped_runs()
                return outcomes

    async def _apply_known(self, commands: Sequence[c.Command]) -> list[c.Outcome] | None:
        """Try to apply the batch in one round trip from cached rows. Return None if nothing was stored."""
        decided = self.decide(commands)
        if decided is None or not await self._commits.run_at_once(
            self._users, self._sql[decided.statement], decided.args
        ):
            return None
        self.committed(decided.working_set, news=news_of(decided.working_set))
        return decided.outcomes

    async def free_skipped_runs(self) -> None:
        """End stalled transactions after an empty claim, since they may be locking the due runs."""
        if await self._stalled.end_blockers(self._users):
            self._announcer.announce([ANYTHING])

    async def _wait_for(self, aside: SetAside, waited: float) -> None:
        """Wait briefly because every command is blocked. Raise StoreError once the timeout has passed."""
        if waited > (self._users.patience if aside.starts else _BLOCKED_FOR):
            if not aside.starts and await self._stalled.waits_for_standby(self._users):
                raise self._standby_error(f"run {', '.join(sorted(aside.runs))}")
            raise self._blocked_error(aside)
        if aside.starts:
            aside.starts = not await self._up_again()
        else:
            aside.runs = frozenset()
            await asyncio.sleep(_QUICK_TRIES[-1])

    async def _apply_once(
        self, pool: Pool, commands: Sequence[c.Command], aside: SetAside
    ) -> list[c.Outcome]:
        batch: Batch | None = None

        async def work(connection: Connection, state: TransactionState) -> list[c.Outcome]:
            nonlocal batch
            batch = Batch(connection, self._sql, self._schema, aside)
            outcomes = await self.perform(batch, commands)
            state.wrote = batch.wrote
            return outcomes

        outcomes = await self._commits.run(pool, work, limit=self.time_limit(pool, commands))
        assert batch is not None  # noqa: S101 - work() has set it
        self.committed(batch.working_set if pool is self._users else None, news=batch.news)
        return outcomes

    # --- Steps that the commit thread takes too -------------------------------------------------------------

    def decide(self, commands: Sequence[c.Command]) -> Decided | None:
        """Evaluate the batch on cached rows, or return None if it needs a transaction."""
        return self.known.decide(commands) if self._may_start() else None

    async def perform(self, batch: Batch, commands: Sequence[c.Command]) -> list[c.Outcome]:
        """Apply the commands in the batch's transaction, which the caller must commit if ``batch.wrote``."""
        batch.aside.claims = not self._may_start()
        if batch.aside.claims and not batch.aside.starts and any(map(is_start, commands)):
            raise SessionLostError
        outcomes = await apply_batch(batch, commands, verify_dead=self._liveness.session is not None)
        if not batch.wrote and any(map(reports_stored_state, outcomes)):
            batch.wrote = batch.has_standby is not False and await has_standby(batch.connection, self._sql)
        if batch.working_set.now:
            self._clock.seen(batch.working_set.now)
        return outcomes

    def time_limit(self, pool: Pool, commands: Sequence[c.Command]) -> float:
        """Return the seconds that the batch may take, which grow with the runs it can create or purge."""
        created = sum(len(command.runs) for command in commands if isinstance(command, c.CreateRuns))
        purged = sum(command.limit for command in commands if isinstance(command, c.Purge))
        return pool.limit + (created + purged) / _ROWS_PER_SECOND

    def may_have_skipped(self, outcomes: Sequence[c.Outcome]) -> bool:
        """Whether a claim came back empty, and ``free_skipped_runs`` is due."""
        empty = any(isinstance(outcome, c.Claimed) and not outcome.runs for outcome in outcomes)
        return empty and self._stalled.search_due

    def committed(self, working_set: WorkingSet | None, *, news: News) -> None:
        """Cache the committed rows, and notify other processes if there is ``news`` for them."""
        if working_set is not None:
            self.known.keep(working_set)
        if news:
            self._announcer.announce(news)

    def _may_start(self) -> bool:
        """Whether this process may claim runs and start effects. Without its session it may look dead."""
        session = self._liveness.session
        return session is None or session.up or not self._liveness.holds

    # --- Waits and errors -----------------------------------------------------------------------------------

    async def _up_again(self) -> bool:
        session = self._liveness.session
        return session is None or await session.wait_up(_UP_WITHIN)

    def _standby_error(self, what: str) -> StoreError:
        return StoreError(
            f"{self._name}: {what} is locked by a commit that waits for a synchronous standby (wait_event "
            "'SyncRep' in pg_stat_activity); bring the standby back, or change synchronous_standby_names. "
            "Don't end that session: its transaction would exist only on the primary, and a failover would "
            "lose it",
            transient=True,
            reason=StoreTrouble.RUN_LOCKED,
        )

    def _blocked_error(self, aside: SetAside) -> StoreError:
        if not aside.starts:
            return StoreError(
                f"{self._name}: run {', '.join(sorted(aside.runs))} is locked by another session's open "
                "transaction; find it in pg_stat_activity (state 'idle in transaction') and end it",
                transient=True,
                reason=StoreTrouble.RUN_LOCKED,
            )
        return StoreError(
            f"{self._name}: this process lost its session with the server, and starts no effect before "
            f"it has one again",
            transient=True,
            reason=StoreTrouble.SESSION_LOST,
        )


def _claims(commands: Sequence[c.Command]) -> bool:
    return any(isinstance(command, c.Claim) for command in commands)
