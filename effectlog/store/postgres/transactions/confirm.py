"""Confirms that data read from the primary has reached the synchronous standby.

If a restart or a terminated session interrupts a commit's wait for the standby, the data may exist only on
the primary, and a failover would lose it. Reads never wait for the standby, so the store commits a small
write. When that commit returns, all earlier WAL records have been replicated too.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from effectlog.errors import StoreError, StoreTrouble
from effectlog.store import commands as c

if TYPE_CHECKING:
    from collections.abc import Mapping

    from effectlog.store.postgres.connection.pool import Connection, Pool, Querying
    from effectlog.store.postgres.transactions.commits import Transactions, TransactionState


def tells(outcome: c.Outcome) -> bool:
    """Whether the outcome reports stored state to the caller, even if its command wrote nothing."""
    if isinstance(outcome, c.Refused):
        return outcome.reason is not c.Refusal.BUSY
    return isinstance(outcome, c.Created | c.EffectStored | c.RunMoved)


async def has_standby(connection: Querying, sql: Mapping[str, str]) -> bool:
    """Whether the server is currently configured to make commits wait for a standby."""
    ((length,),) = await connection.fetch(sql["standby_names_length"])
    return bool(length)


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
