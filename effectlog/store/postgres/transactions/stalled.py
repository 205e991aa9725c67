"""Terminates effectlog transactions that hold locks while their process is suspended.

A transaction is terminated only if it belongs to effectlog under the same role, may be blocking other work,
and has been waiting for its client for a while. Its process loses only one try: the transaction is rolled
back and retried on another connection. Other applications' sessions are reported, never terminated.
"""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING

from effectlog.store.postgres.connection.pool import APPLICATION, EFFECT_APPLICATION

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from effectlog.store.postgres.connection.pool import Connection, Pool
    from effectlog.store.postgres.transactions.commits import Transactions, TransactionState

logger = logging.getLogger("effectlog")

KEEPS_A_RUN = 0.25
"""Seconds that a transaction may sit idle while it locks a needed run before it can be terminated."""
KEEPS_OTHERS = 1.0
"""Idle seconds allowed for a merely suspected blocker; longer, so slow processes don't abort each other."""
_NOT_READING = 10.0
"""Extra seconds allowed while the server waits for the client to read a response, for slow networks."""


class Stalled:
    """Finds and terminates stalled transactions."""

    def __init__(self, commits: Transactions, sql: Mapping[str, str]) -> None:
        self._commits = commits
        self._sql = sql
        self._next_look = 0.0

    async def end_holders(self, pool: Pool, run_ids: Iterable[str]) -> bool:
        """Terminate the stalled transactions that lock these runs. Return whether there were any."""
        return await self._end(pool, KEEPS_A_RUN, [APPLICATION, EFFECT_APPLICATION], sorted(run_ids))

    async def end_in_the_way(self, pool: Pool) -> bool:
        """Terminate stalled transactions that may block a claim, a concurrency limit or an idempotency key.

        The search is throttled. Effects' own transactions are exempt, because they may wait for user code.
        """
        now = time.monotonic()
        if now < self._next_look:
            return False
        self._next_look = now + KEEPS_OTHERS / 4
        return await self._end(pool, KEEPS_OTHERS, [APPLICATION], None)

    async def waits_for_standby(self, pool: Pool) -> bool:
        """Whether a commit on this database waits for a synchronous standby, as far as this role can see."""

        async def work(connection: Connection, _: TransactionState) -> bool:
            ((count,),) = await connection.fetch(self._sql["count_standby_waits"])
            return bool(count)

        try:
            return await self._commits.read(pool, work, one_statement=True)
        except Exception as error:
            logger.debug("effectlog: can't check for commits awaiting a standby: %s", type(error).__name__)
            return False

    async def _end(self, pool: Pool, seconds: float, names: list[str], runs: list[str] | None) -> bool:
        """Terminate matching transactions. If the query fails or is unsupported, rely on server timeouts."""

        async def work(connection: Connection, _: TransactionState) -> int:
            rows = await connection.fetch(self._sql["end_stalled"], names, seconds, _NOT_READING, runs)
            return sum(ended for (ended,) in rows)

        try:
            ended = await self._commits.read(pool, work, one_statement=True)
        except Exception as error:
            logger.debug("effectlog: can't check for stalled transactions: %s", type(error).__name__)
            return False
        if ended:
            logger.info("effectlog: ended %d transaction(s) whose process had stalled", ended)
        return ended > 0
